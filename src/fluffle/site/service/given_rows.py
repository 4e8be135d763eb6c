"""Notices when rows that a study or a private run uses are no longer in the site's files.

Such a run takes no new rows by itself. But a patient who withdraws must not be trained any more.
"""

import hashlib
from pathlib import Path

from fluffle.base.sizes import MIB
from fluffle.worker.data.file_watch import TEXT_TABLES, FileFacts, FileWatch, list_files


class GivenRows:
    """The files that the present child may have read."""

    def __init__(self, place: Path | None) -> None:
        """place: the file or folder with the data."""
        self._watch = FileWatch()
        self._watch.paths = [place] if place else []
        #: For a table that can grow by lines, the hash of its content.
        self._read: dict[tuple[Path, FileFacts], bytes | None] = {}

    def note(self) -> None:
        """Call this before and after a reading, because a file may change meanwhile."""
        self._watch.begin()
        for file, facts in list_files(self._watch.paths).items():
            if (file, facts) not in self._read:
                self._read[file, facts] = _hash_of_start(file, facts.size)
        self._watch.end(has_news=True)

    def have_gone(self) -> bool:
        """Returns whether a file is missing, or has changed in another way than by new lines."""
        if not self._watch.has_changed():
            return False
        self._watch.begin()
        now = list_files(self._watch.paths)
        self._watch.end(has_news=True)
        for (file, facts), digest in self._read.items():
            if now.get(file) != facts and not (
                digest and digest == _hash_of_start(file, facts.size)
            ):
                self._watch.wait_for_rest()
                return True
        return False


def _hash_of_start(file: Path, size: int) -> bytes | None:
    """Returns None unless the file is a readable table of text."""
    if file.suffix.lower() not in TEXT_TABLES:
        return None
    digest = hashlib.sha256()
    try:
        with file.open("rb") as content:
            for start in range(0, size, MIB):
                digest.update(content.read(min(MIB, size - start)))
    except OSError:
        return None
    return digest.digest()
