"""Checks the two paths that a person names for an approval, and says which of them is wrong."""

import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

from fluffle.base.errors import UserError, printable
from fluffle.base.sizes import MB

Named = Literal["data", "mapping"]
#: A larger file is rather a table or a scan, and would be read into memory.
_MAX_MAPPING_BYTES = 16 * MB


class BadPath(UserError):
    """One of the paths cannot be used."""

    def __init__(self, named: Named, text: str) -> None:
        super().__init__(text)
        self.named = named


@contextmanager
def checked(named: Named, path: Path) -> Iterator[None]:
    """Inside this context, all errors are about this path, which need not exist. Raises: BadPath,
    also if the path is of the wrong kind.
    """
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            _check_kind(named, path)
        yield
    except UserError as error:
        raise BadPath(named, str(error)) from None
    except OSError as error:
        raise BadPath(named, f"Cannot use {_short(path)}: {error.strerror or error}") from None


def _check_kind(named: Named, path: Path) -> None:
    try:
        status = path.stat()
    except ValueError:
        raise UserError(f"{_short(path)} has a character that no path can have.") from None
    if stat.S_ISDIR(status.st_mode):
        if named == "mapping":
            raise UserError(f"{path} is a folder. Name the mapping's file.")
    elif not stat.S_ISREG(status.st_mode):  # reading a pipe or a device may never end
        raise UserError(f"{path} is neither a file nor a folder. Name the place of the {named}.")
    elif named == "mapping" and status.st_size > _MAX_MAPPING_BYTES:
        raise UserError(f"{path} is too large for a mapping. Name the mapping's file.")


def _short(path: Path) -> str:
    return printable(str(path), 300)
