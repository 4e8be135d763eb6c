"""Recognises the secrets that Fluffle writes: passwords, keys, updates and clients' states.

Users choose their names and places, so only their contents count.
"""

import os
import re
from collections.abc import Collection
from pathlib import Path

from fluffle.aggregator.ledger.folder_contents import SECRETS, holds_runs
from fluffle.base.private_folders import is_named

#: Only the beginning of a file is examined.
_HEAD_BYTES = 16_384
#: In RabbitMQ's definitions, the users may follow a long list of queues.
_DEFINITIONS_BYTES = 2**24
#: A folder with all files of one line is a site's, a helper's, a centre's, or a private broker's.
_SIGNS = (
    ("site.toml", "password"),
    ("site.toml", "key.pem"),
    ("site.toml", "key.pem.new"),
    ("site.toml", "audit.jsonl"),
    ("helper.sqlite",),
    ("broker.pem", "broker.key"),
    (".erlang.cookie",),
)
#: Each pattern begins with fixed bytes, which makes the search fast.
_SECRETS = (
    re.compile(rb"\n-----BEGIN [A-Z ]*PRIVATE KEY-----"),
    re.compile(rb'"kind":\s*"fluffle-invitation"'),
    re.compile(rb'"hashing_algorithm":\s*"rabbit_password_hashing'),
    re.compile(rb"\xa4type\xadclient-update"),
)
_SECRET_BEGINNINGS = re.compile(
    rb"-----BEGIN [A-Z ]*PRIVATE KEY-----"
    rb'|\{"n": 0, "at": [\d.]+, "what": "begin"'  # a site's audit log
    rb"|[\x80-\x8f](\xa7tensors|\xa4kind.{1,16}\xa7version)"  # a client's state, or a run's buffer
    rb"|SQLite format 3.*update_id TEXT",  # the ledger of a run or a helper
    re.DOTALL,
)
_DRAWN_PASSWORD = re.compile(rb"[0-9a-f]{48}\s*")
_ONE_LINE = re.compile(rb"[^\n]{1,1024}\s*")
_PASSWORD_FILES = ("password", "proxy-password")
#: Each folder of passwords has these users.
_ROLES = ("aggregator", "evaluator")
#: A shorter password may be an ordinary word, which says nothing about a file that contains it.
_MIN_TELLING_BYTES = 16


def is_secret_folder(folder: Path) -> bool:
    """Returns whether all that is in this folder stays here."""
    has_sign = any(all(os.path.exists(folder / name) for name in sign) for sign in _SIGNS)
    return has_sign or holds_runs(folder)


def is_secret(path: Path, project: Path) -> bool:
    """Returns whether this file or folder of a project stays here. Raises: OSError."""
    real = Path(os.path.realpath(path))
    if real.is_dir() and is_secret_folder(real):
        return True
    # A link may lead into a secret folder. Of a run, it may name a model but no updates.
    for part in (real, *real.parents) if path.is_symlink() or path.parent == project else ():
        above = part.parent
        if holds_runs(above):
            if is_named(part, SECRETS) and not project.is_relative_to(part):
                return True
        elif is_secret_folder(above) and not project.is_relative_to(above):
            return True
    return real.is_file() and real.suffix != ".py" and _has_secret(real)


def passwords_in(path: Path) -> set[bytes]:
    """Returns the passwords in a secret file, or at the top of a secret folder."""
    files = [*path.glob("*")] if path.is_dir() else [path]
    found = set()
    for file in files:
        if os.path.isfile(file) and os.access(file, os.R_OK):
            head = _head(file)
            found |= {head.strip()} if _is_password(file, head) else set()
            found |= set(re.findall(rb'"password":\s*"([^"]+)"', head))
    return {word for word in found if len(word) >= _MIN_TELLING_BYTES}


def quotes(file: Path, passwords: Collection[bytes]) -> bool:
    """Returns whether a file, such as a script, has one of these passwords. Raises: OSError."""
    head = _head(file) if passwords else b""
    return any(word in head for word in passwords)


def _has_secret(file: Path) -> bool:
    head = _head(file)
    if head.startswith(b"{") and b'"vhost' in head:
        head = _head(file, _DEFINITIONS_BYTES)
    if _SECRET_BEGINNINGS.match(head) or any(secret.search(head) for secret in _SECRETS):
        return True
    return file.name == ".env" or _is_key(head) or _is_password(file, head)


def _is_key(content: bytes) -> bool:
    """The keys of sites and helpers are 32 random bytes, which are no text and hardly repeat."""
    return len(content) == 32 and not content.isascii() and len(set(content)) > 20


def _is_password(file: Path, content: bytes) -> bool:
    if _DRAWN_PASSWORD.fullmatch(content):
        return True
    # A password that the user has chosen can be any line, so only its place shows what it is.
    if "." in file.name or not _ONE_LINE.fullmatch(content):
        return False
    return file.name in _PASSWORD_FILES or all(os.path.isfile(file.with_name(n)) for n in _ROLES)


def _head(file: Path, size: int = _HEAD_BYTES) -> bytes:
    with file.open("rb") as opened:
        return opened.read(size)
