"""Private keys of 32 bytes (X25519, Ed25519) in files that only their owner can read."""

import os
from pathlib import Path

from fluffle.base.durable_files import sync, sync_folder
from fluffle.base.errors import UserError

_BYTES = 32


def private_key(path: Path) -> bytes:
    """Read the private key in this file. If there is no file, make a new key and store it so
    that it survives a loss of power.

    Raises: UserError if the file does not contain a key; OSError if it cannot be read or written.
    """
    if not path.exists():
        fresh = path.with_name(f"{path.name}.new")
        fresh.unlink(missing_ok=True)
        with open(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(os.urandom(_BYTES))
            file.flush()
            sync(file.fileno())
        fresh.replace(path)
        sync_folder(path.parent)
    private = path.read_bytes()
    if len(private) != _BYTES:
        raise UserError(f"{path} is not a key: it has {len(private)} bytes instead of {_BYTES}")
    return private
