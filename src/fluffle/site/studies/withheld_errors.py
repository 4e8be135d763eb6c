"""The errors of a site's studies. Their texts can quote patients' data, so they stay at the site
until a person releases one.

    studies/HASH/failures.json   the newest errors; only the running site writes them
    studies/releases.json        copies of the released ones; only people add to them
"""

import hashlib
import logging
import time
import unicodedata
from contextlib import suppress
from pathlib import Path
from typing import Literal

from filelock import FileLock
from pydantic import TypeAdapter, ValidationError

from fluffle.base.durable_files import replace_file
from fluffle.base.errors import UserError, describe
from fluffle.base.output_files import explain_os_errors
from fluffle.schemas.study.proposals import Sha256
from fluffle.schemas.wire.field_types import Name, Strict, Text
from fluffle.site.studies.store import STUDIES, StudyStore, signature

_log = logging.getLogger(__name__)

Work = Literal["loading", "training", "assessment"]

#: How many different texts are kept for each study.
MAX_KEPT = 10
_MAX_TEXT = 2000
#: A study's code writes the texts, and must not be able to find two with the same id.
_ID_DIGITS = 32
_BLANK_LETTERS = "\u115f\u1160\u2800\u3164\uffa0"


class WithheldError(Strict):
    """One text, with the last time that it occurred."""

    study: Sha256
    run_id: Name
    text: Text
    during: Work
    at: float
    count: int = 1

    @property
    def id(self) -> str:
        """Names exactly this text, so that nobody releases another one than they have read."""
        return hashlib.sha256(f"{self.study} {self.text}".encode()).hexdigest()[:_ID_DIGITS]


class Release(Strict):
    """A person's decision that a text may leave."""

    failure: WithheldError
    by: str
    released_at: float


_FAILURES = TypeAdapter(list[WithheldError])
_RELEASES = TypeAdapter(list[Release])


class WithheldErrors:
    """Reads and writes the errors of one site in one federation."""

    def __init__(self, studies: StudyStore) -> None:
        self._studies = studies
        self._folder = studies.records.absolute() / STUDIES
        self._releases = self._folder / "releases.json"

    def keep(self, study: str, run_id: str, during: Work, error: BaseException) -> None:
        """Store an error. If this fails, the site goes on, because its log has the text, too."""
        text = _readable(describe(error))
        known = self.of(study)
        count = 1 + sum(one.count for one in known if one.text == text)
        try:
            new = WithheldError(
                study=study, run_id=run_id, text=text, during=during, at=time.time(), count=count
            )
            newest = [new, *(one for one in known if one.text != text)][:MAX_KEPT]
            replace_file(self._file(study), _FAILURES.dump_json(newest, indent=1))
        except (OSError, ValidationError) as why:
            _log.warning(f"cannot keep the error for the site's page: {describe(why)}")

    def of(self, study: str) -> list[WithheldError]:
        """Returns the errors of a study, the newest first."""
        return _read(self._file(study), _FAILURES)

    def releases(self) -> list[Release]:
        """Returns the releases of all studies, the oldest first."""
        return _read(self._releases, _RELEASES)

    def may_leave(self, study: str) -> bool:
        """Returns whether the decisions let a study's released texts leave. For any thread."""
        with suppress(UserError):
            return study not in self._studies.withdrawn()
        return False

    def stamp(self) -> object:
        """Returns a value that changes with every release and decision. This is cheap."""
        with suppress(OSError):
            status = self._releases.stat()
            return status.st_mtime_ns, status.st_size, self._studies.stamp()
        return ()

    def release(self, study: str, error_id: str, person: str) -> WithheldError:
        """Allow the running site to send one text."""
        failure = next((one for one in self.of(study) if one.id == error_id), None)
        if failure is None:
            raise UserError("The study has no error with this id. Read its errors again.")
        if study in self._studies.withdrawn():
            raise UserError("The study is withdrawn, so nothing of it leaves. Approve it first.")
        with explain_os_errors(f"write {self._releases}"), FileLock(self._folder / ".lock"):
            earlier = self.releases()
            if any(one.failure.id == error_id for one in earlier):
                raise UserError("This text is already released. It leaves only once.")
            new = Release(failure=failure, by=signature(person), released_at=time.time())
            replace_file(self._releases, _RELEASES.dump_json([*earlier, new], indent=1))
        return failure

    def _file(self, study: str) -> Path:
        return self._folder / study / "failures.json"


def _readable(text: str) -> str:
    """Marks and blank letters count as printable, but could carry data that no reader sees."""
    return "".join(
        ascii(c)[1:-1] if c in _BLANK_LETTERS or unicodedata.category(c) == "Mn" else c
        for c in text
    )[:_MAX_TEXT]


def _read[T](file: Path, form: TypeAdapter[list[T]]) -> list[T]:
    try:
        return form.validate_json(file.read_bytes())
    except FileNotFoundError:
        return []
    except OSError, ValidationError:
        _log.warning(f"{file} is unreadable, so it is ignored", extra={"kind": "kept errors"})
        return []
