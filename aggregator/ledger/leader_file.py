"""A file that shows readers whether a process still works on the run in a folder, and which.

The process holds a lock on the file, which ends with the process, however it dies. Each new leader
puts its own file in place of the last one, so nobody waits for a lock, and a replaced leader that
is frozen does not count. Only displays read the file. ``folder_lock`` keeps leaders apart.
"""

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from pydantic import BaseModel, ValidationError

from fluffle.base import life_lock
from fluffle.base.command_lines import resume_command

_NAME = ".alive.lock"
#: A leader that ends in order adds this line.
_LEFT = b"left"


class LeaderRecord(BaseModel):
    """What the file says about the last leader."""

    host: str
    pid: int
    #: Where the file was written, and the command that continues the run there.
    place: str
    command: str
    has_left: bool = False
    #: None if this machine cannot tell.
    is_alive: bool | None = None


class LeaderFile:
    """From now on, this process works on the run. The run goes on if the file cannot be written."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / _NAME
        self._file: BinaryIO | None = None
        new = folder / f"{_NAME}.new"
        try:
            new.unlink(missing_ok=True)
            self._file = file = new.open("wb", buffering=0)
            life_lock.hold(file)
            command = resume_command(folder.resolve()).encode(errors="replace").decode()
            record = LeaderRecord(
                host=socket.gethostname(),
                pid=os.getpid(),
                place=_place(folder, file),
                command=command,
            )
            file.write(record.model_dump_json(exclude_defaults=True).encode() + b"\n")
            new.replace(self._path)
        except OSError:  # the last leader's file would say that the run is dead
            self.remove()

    def remove(self) -> None:
        """For a run that has ended, and needs no leader."""
        self.close()
        with suppress(OSError):
            self._path.unlink()

    def close(self) -> None:
        """Say that this process has left in order. A second call does no harm."""
        if self._file is not None and not self._file.closed:
            with suppress(OSError), self._file:
                self._file.write(_LEFT)


def last_leader(folder: Path) -> LeaderRecord | None:
    """Returns what the folder's file says; None if there is no readable one."""
    try:
        with (folder / _NAME).open("rb") as file:
            is_locked = life_lock.is_held(file)  # first, because a leader may leave meanwhile
            place = _place(folder, file)
            line, _, end = file.read().partition(b"\n")
        record = LeaderRecord.model_validate_json(line)
    except OSError, ValidationError:
        return None
    record.has_left = end == _LEFT
    record.is_alive = life_lock.is_there(is_locked, record.host)
    # A copy's command leads to another folder, and may have been written by a rented host.
    if record.place != place:
        record.command = ""
    return record


def _place(folder: Path, file: BinaryIO) -> str:
    return ascii(f"{os.fstat(file.fileno()).st_ino} {folder.resolve()}")
