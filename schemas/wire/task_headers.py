"""Which task a run trains. This travels in the headers of the messages that have a plan."""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from fluffle.schemas.wire.protection import promise_headers, promises_in

_EXPERIMENT = "experiment"
_SHA256 = "task_sha256"
_STUDY_SHA256 = "study_sha256"
_PLAIN = "plain_task_sha256"


@dataclass(frozen=True)
class RunTask:
    """Identifies the run that a plan belongs to, and the code of the run's task."""

    run_id: str
    #: ``experiment.name``; "" if the aggregator does not tell it.
    experiment: str = ""
    #: The hash of the task's files (``plugins.task_hash``). "": the aggregator does not have these
    #: files. None: the run requires no certain task.
    sha256: str | None = None
    #: The hash of the files as a study has them: with those that an installed package hides here.
    study_sha256: str = ""
    #: What the aggregator says about its ``[privacy]`` (``schemas.wire.protection``).
    promises: tuple[tuple[str, str], ...] = ()
    #: The same without comments and line ends (``plugins.normalised_code``). "": it is not known.
    plain_sha256: str = ""

    def headers(self) -> dict[str, int | str]:
        """Returns the headers from which ``of`` makes this object."""
        if self.sha256 is None:
            return {}
        headers: dict[str, int | str] = {_EXPERIMENT: self.experiment, _SHA256: self.sha256}
        if self.study_sha256 not in ("", self.sha256):
            headers[_STUDY_SHA256] = self.study_sha256
        if self.plain_sha256:
            headers[_PLAIN] = self.plain_sha256
        return headers | promise_headers(dict(self.promises))

    @classmethod
    def of(cls, run_id: str, headers: Mapping[str, int | str]) -> RunTask:
        """Returns what the headers of a run's message say. Invalid headers say nothing."""
        experiment = str(headers.get(_EXPERIMENT))
        sha256 = str(headers.get(_SHA256))
        if re.fullmatch(r"[\w.-]{1,64}", experiment) and re.fullmatch("([0-9a-f]{64})?", sha256):
            of_study = str(headers.get(_STUDY_SHA256, ""))
            promises = tuple(promises_in(headers).items())
            plain = str(headers.get(_PLAIN, ""))
            return cls(run_id, experiment, sha256, of_study, promises, plain)
        return cls(run_id)
