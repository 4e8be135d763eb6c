"""Makes durable and private run folders, and explains errors of the disk to the user."""

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fluffle.aggregator.ledger.folder_contents import is_of_run
from fluffle.base.durable_files import make_folders
from fluffle.base.private_folders import keep_private
from fluffle.schemas import UserError

#: The disk is full, a quota is used up, or the file reached the largest allowed size.
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_SEE = "check the disk and the permissions of the folder"


def make_folder(folder: Path) -> None:
    """Make the folder of a run or a sweep, so that it survives a loss of power and only its owner
    can read it. Raises: UserError if the user may not create the folder.
    """
    with explain_folder_errors(folder):
        make_folders(folder)
        keep_private(folder, is_of_run)


@contextmanager
def explain_folder_errors(folder: Path) -> Iterator[None]:
    """Inside this context, an OSError means that the user may not create this run folder."""
    try:
        yield
    except OSError as error:
        raise UserError(
            f"cannot create the run folder {folder} ({error.strerror}): choose an --out where you "
            "may write (in containers: set UID and GID in .env to the output of id -u and id -g)"
        ) from None


@contextmanager
def explain_write_errors(folder: Path) -> Iterator[None]:
    """If a file cannot be written inside this context, raise ``write_error``."""
    try:
        yield
    except (OSError, sqlite3.OperationalError) as error:
        raise write_error(folder, error) from error


def write_error(path: Path, error: Exception, action: str = "write to") -> UserError:
    """Returns the error that tells the user why a file could not be written or deleted, and names
    the remedy.
    """
    if isinstance(error, FileNotFoundError):
        return folder_deleted_error(path)
    why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    return UserError(
        f"cannot {action} {path}: {why}. Nothing is lost: {_what_to_do(error)}, then run the "
        "same command with the same --out to resume"
    )


def folder_deleted_error(folder: Path) -> UserError:
    """Returns the error for the user if somebody has deleted the run folder."""
    return UserError(
        f"{folder} was deleted during the run, so the run has ended. Start the run again."
    )


def is_disk_error(error: OSError) -> bool:
    """Returns whether the disk caused this error. False if, for example, the network or a wrong
    path caused it.
    """
    return error.errno in (*_FULL, errno.EIO, errno.EROFS)


def _what_to_do(error: Exception) -> str:
    if isinstance(error, sqlite3.Error):
        if "full" in str(error):
            return "free some disk space"
        # SQLite reports the same error for a file at its size limit and for a failing disk.
        io = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_IOERR
        return "free some disk space if the disk is full, otherwise check the disk" if io else _SEE
    full = isinstance(error, OSError) and error.errno in _FULL
    return "free some disk space" if full else _SEE
