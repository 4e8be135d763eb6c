"""The file ``account.jsonl``, in which a site keeps the cost of every update that it has sent.

People move audit logs away: to leave a federation, or to begin a new log. So the file has a short
copy of each update's line ``sending``, with that line's hash. The account is the union of this
file and of all present logs, in which each hash counts once. It can therefore only grow, and the
logs of earlier releases count as they are.

If ``account`` in ``site.toml`` names another site's folder, the union includes that folder, and
both files get all lines. Each folder thus keeps the whole sum if the other one is lost.
"""

import json
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from filelock import FileLock

from fluffle.base.durable_files import sync, sync_folder
from fluffle.base.errors import UserError
from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import ClientUpdate
from fluffle.site import audit_log
from fluffle.site.setup.folder import ACCOUNT, AUDIT, SiteFolder

Line = dict[str, Any]
_COPIED = ("sha256", "at", "what", "type", "sender", "study", "run_id", "rho", "dp_sgd")
#: The line for a noisy count of DP-SGD that was too small, so that a refusal has told of it.
COUNT = "count"


def is_charged(line: Mapping[str, Any]) -> bool:
    """Returns whether this line of an audit log belongs into the account."""
    return line.get("what") == COUNT or is_update(line)


def is_update(line: Mapping[str, Any]) -> bool:
    """Returns whether this line of an audit log stands for an update that has left."""
    return (line.get("what"), line.get("type")) == ("sending", ClientUpdate.type)


class _Follower:
    """Reads each line of a growing file once, and begins again if the file is replaced."""

    def __init__(self) -> None:
        self.hashes: set[str] = set()
        self.bytes_read = 0
        self._last = b""

    def new_updates(self, path: Path) -> Iterator[Line]:
        """Raises: OSError; ValueError if a line is damaged."""
        with path.open("rb") as file:
            file.seek(self.bytes_read - len(self._last))
            if file.read(len(self._last)) != self._last:
                self.hashes.clear()
                self.bytes_read = file.seek(0)
                self._last = b""
            for text in file:
                if not text.endswith(b"\n"):  # its message has not left
                    return
                line = json.loads(text)
                if not isinstance(line, dict) or "sha256" not in line:
                    raise ValueError("not a line of an audit log")
                if is_charged(line):
                    self.hashes.add(line["sha256"])
                    yield {key: line[key] for key in _COPIED if key in line}
                self.bytes_read += len(text)
                self._last = text


class AccountFile:
    """One process's view of a site's account. Only ``save`` and ``add`` write."""

    def __init__(self, site: SiteFolder) -> None:
        self._site = site
        #: By hash, in the order of reading.
        self.lines: dict[str, Line] = {}
        #: Why the last reading may have missed some lines, or "".
        self.damage = ""
        self._files: defaultdict[Path, _Follower] = defaultdict(_Follower)

    def read(self) -> None:
        """Take the new lines of all files, as far as they can be read."""
        self.damage = ""
        try:
            sites = self._sites
        except UserError as error:
            self.damage = str(error)
            sites = [self._site]
        for site in sites:
            if (site.folder / ACCOUNT).exists():
                self._read(site.folder / ACCOUNT, {})
            else:
                self._files.pop(site.folder / ACCOUNT, None)
            for federation in site.federations:
                if audit_log.has_begun(log := site.records(federation) / AUDIT):
                    self._read(log, origin_of(site, federation))

    @property
    def has_charges(self) -> bool:
        """Whether the last reading has found an update with DP-SGD."""
        return any("dp_sgd" in line for line in self.lines.values())

    def is_in(self, log: Path, line: Line) -> bool:
        """Returns whether this log had the line at the last reading."""
        return line["sha256"] in self._files[log].hashes

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Inside this context, no other process adds to the account. Raises: UserError."""
        with explain_os_errors(f"lock the account in {self._sites[-1].folder}"):
            held = self._lock.acquire()
        with held:
            yield

    def save(self) -> None:
        """Copy all lines into each account file that lacks them. Raises: UserError."""
        with self.lock():
            self.read()
            for site in self._sites:
                self._complete(site.folder / ACCOUNT)

    def add(self, place: Path) -> int:
        """Count the updates of an audit log or an account file, or of all those in a folder.
        Returns how many of them are new. Raises: UserError.
        """
        files = [*place.rglob(AUDIT), *place.rglob(ACCOUNT)] if place.is_dir() else [place]
        if not files:
            raise UserError(f"{place} has no {AUDIT} and no {ACCOUNT}. Name the log's file.")
        self.read()
        before = len(self.lines)
        for file in sorted(files):
            self.damage = ""
            self._read(file, {})
            if self.damage:
                raise UserError(f"{file} cannot be read as a site's audit log or account")
        added = len(self.lines) - before
        self.save()
        return added

    @property
    def _sites(self) -> list[SiteFolder]:
        shared = self._site.account_holder()
        return [self._site, shared] if shared else [self._site]

    @cached_property
    def _lock(self) -> FileLock:
        return FileLock(self._sites[-1].folder / ".account.lock")

    def _read(self, file: Path, origin: Mapping[str, str]) -> None:
        try:
            for line in self._files[file].new_updates(file):
                self.lines.setdefault(line["sha256"], {**line, **origin})
        except OSError, ValueError:
            self.damage = (
                f"one of the site's audit logs cannot be read, and the privacy budget needs it. "
                f"Restore {file}"
            )

    def _complete(self, path: Path) -> None:
        known = self._files[path]
        new = [line for sha256, line in self.lines.items() if sha256 not in known.hashes]
        if not new:
            return
        with explain_os_errors(f"write the account {path}"):
            with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "rb+") as file:
                file.seek(known.bytes_read)
                if b"\n" in file.read():
                    raise UserError(f"{path} has a damaged line. Restore the file.")
                file.truncate(file.seek(known.bytes_read))  # a loss of power may have cut a line
                file.writelines(f"{json.dumps(line)}\n".encode() for line in new)
                file.flush()
                sync(file.fileno())
            sync_folder(path.parent)


def origin_of(site: SiteFolder, federation: str) -> dict[str, str]:
    """Returns the field that tells a federation's lines from those of all others."""
    return {"sender": f"{site.name} in {federation} at {site.broker.rpartition('@')[2]}"}
