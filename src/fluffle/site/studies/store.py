"""The studies in a site's folder, and what the site's people have decided about them.

    studies/HASH/study.json   a proposed study, as data
    studies/HASH/asked        for how many trainings its first proposal has asked
    studies/HASH/evaluations  and for how many evaluations
    studies/HASH/seed         the task's seed, as its first proposal has named it
    studies/HASH/packages     the packages that its newest proposal names
    studies/HASH/retracted    exists if the organiser has taken the proposal back
    studies/HASH/code/        its files; written only for an approved study, before it runs
    studies/decisions.json    all decisions, the oldest first

    retracted <──> waiting ──> approved <──> withdrawn
                      └──> rejected ──┘

Studies of one name are *versions* of each other. An approval or a rejection is about one version.
A withdrawal ends the approvals of all of them, and the site's own limits hold for all of them.

The running site stores proposals, and commands add decisions. So a decision needs no restart.

A site keeps at most 50 waiting and 20 retracted proposals.
"""

import getpass
import json
import logging
import os
import shutil
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

from filelock import FileLock
from pydantic import TypeAdapter, ValidationError

from fluffle.base.durable_files import make_folders, replace_file
from fluffle.base.errors import printable
from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.study.proposals import (
    MAX_REASON,
    PACKAGE_LIST,
    Sha256,
    State,
    Study,
    StudyStatus,
)
from fluffle.site.studies.amounts import Amounts, own_limits
from fluffle.worker.tasks.task_hash_check import SHORT

_log = logging.getLogger(__name__)

STUDIES = "studies"
_STUDY = "study.json"
_ASKED = "asked"
_EVALUATIONS = "evaluations"
_SEED = "seed"
_PACKAGES = "packages"
_RETRACTED = "retracted"
#: How many retracted studies stay. This limits the disk space that an organiser can fill.
MAX_RETRACTED = 20
#: As ``Decision.mapping_file``: the person has chosen to use none, whatever files there are.
NO_MAPPING = ""
#: The states from which a decision can lead to each state.
_MAY_FOLLOW: dict[State, tuple[State, ...]] = {
    "approved": ("waiting", "approved", "rejected", "withdrawn"),
    "rejected": ("waiting", "rejected"),
    "withdrawn": ("approved", "withdrawn"),
}


class Decision(StudyStatus):
    """A person's decision about a study."""

    study: Sha256
    #: Seconds since 1970, and the person: the name that was given, and the user on this machine.
    decided_at: float
    by: str
    #: For an approval: the file or folder that the study's task reads.
    data: str = ""
    #: For an approval: how these data become the study's columns.
    mapping: TableMapping | None = None
    #: The file of which the mapping is a copy, from the site's folder. Not every approval names it.
    mapping_file: str | None = None
    #: For an approval: how many results may leave. None: any number, as in approvals of 0.3.0.
    trainings: int | None = None
    evaluations: int | None = None
    #: For an approval: True if the policy had the sandbox. The study then never runs without it.
    sandbox: bool | None = None
    #: For an approval: True if all examples may measure a model that the site has not trained.
    validates: bool | None = None

    @property
    def amounts(self) -> Amounts:
        """What an approval allows."""
        return Amounts(self.trainings, self.evaluations)


_DECISIONS = TypeAdapter(list[Decision])


@dataclass(frozen=True)
class StoredStudy:
    """A study at this site, with the last decision about it."""

    sha256: str
    study: Study
    #: When its newest proposal has arrived.
    received_at: float
    decision: Decision | None
    #: For how many trainings the organiser has asked; None if the proposal does not say it.
    asked: int | None = None
    #: The task's ``self.seed``; None if the proposal does not say it.
    seed: int | None = None
    #: What the task needs, as lines of a requirements.txt.
    packages: tuple[str, ...] = ()
    #: For how many evaluations the organiser has asked; None if the proposal does not say it.
    asked_evaluations: int | None = None
    #: Whether the organiser has taken the proposal back before any decision.
    is_retracted: bool = False
    #: When its first proposal has arrived. This dates and orders the versions.
    first_received_at: float = 0.0
    #: The newest approval of this version, even if it is withdrawn.
    last_approval: Decision | None = None
    #: The amounts that the site's people have set, and from which the next approval starts.
    limits: Amounts = field(default_factory=Amounts)

    @property
    def state(self) -> State:
        """Where the study stands, in the words that the organiser gets."""
        return self.decision.state if self.decision else "waiting"

    @property
    def shown_state(self) -> str:
        """Where the study stands, for the site's people."""
        return "retracted" if self.is_retracted else self.state

    @property
    def approval(self) -> Decision | None:
        """The approval that holds now."""
        return self.decision if self.state == "approved" else None

    @property
    def only_validates(self) -> bool:
        """Whether the approval, or without one the next, is for no training at all."""
        if approval := self.approval:
            return approval.trainings == 0 and bool(approval.validates)
        return self.amounts().trainings == 0

    @property
    def asked_amounts(self) -> Amounts:
        """What an approval of the asked amounts allows."""
        return Amounts(self.asked, self.asked_evaluations or self.asked)

    def amounts(self, trainings: int | None = None, evaluations: int | None = None) -> Amounts:
        """Returns what the next approval allows if a person names these amounts."""
        return Amounts(trainings, evaluations).otherwise(self.limits).completed(self.asked_amounts)

    @property
    def date(self) -> str:
        """When this version has arrived, for a person."""
        return minute_of(self.first_received_at)

    def __str__(self) -> str:
        return f"study {self.study.name} ({self.sha256[:SHORT]})"


class StudyStore:
    """Reads and writes the studies of one site. All methods raise UserError."""

    def __init__(self, site_folder: Path, records: Path | None = None) -> None:
        """records: the folder of a further federation, if the studies are of that one."""
        self.site_folder = site_folder
        self.records = records or site_folder
        self._folder = self.records.absolute() / STUDIES
        self._decisions = self._folder / "decisions.json"

    def keep(
        self,
        study: Study,
        asked: int | None = None,
        seed: int | None = None,
        packages: tuple[str, ...] = (),
        evaluations: int | None = None,
    ) -> None:
        """Store a proposed study. An earlier decision about the same study stays valid.

        asked, evaluations: the amounts of use. seed: the task's. Only the first of each counts,
        because a person may have read it.
        """
        folder = self._folder / study.sha256
        with explain_os_errors(f"write {folder}"):
            make_folders(folder)
            evaluations = None if (folder / _ASKED).exists() else evaluations
            for name, number in ((_EVALUATIONS, evaluations), (_ASKED, asked), (_SEED, seed)):
                if number is not None and not (folder / name).exists():
                    replace_file(folder / name, f"{number}\n")
            if packages or (folder / _PACKAGES).exists():
                replace_file(folder / _PACKAGES, PACKAGE_LIST.dump_json(packages))
            replace_file(folder / _STUDY, study.model_dump_json(indent=1, exclude_defaults=True))
            (folder / _RETRACTED).unlink(missing_ok=True)

    def retract(self, kept: StoredStudy) -> None:
        """Close a study that has no decision, until it is proposed again."""
        with explain_os_errors(f"write {self._folder}"), FileLock(self._folder / ".lock"):
            replace_file(self._folder / kept.sha256 / _RETRACTED, "")
            others = [one for one in self.all() if one.is_retracted and one.sha256 != kept.sha256]
            for old in others[: -(MAX_RETRACTED - 1)]:
                shutil.rmtree(self._folder / old.sha256)

    def all(self) -> list[StoredStudy]:
        """Returns all studies. The study that was last proposed or decided comes last."""
        history = self.decisions()
        decisions = {decision.study: decision for decision in history}
        first_decided_at = {one.study: one.decided_at for one in reversed(history)}
        kept = []
        for file in self._folder.glob(f"*/{_STUDY}"):
            sha256 = file.parent.name
            if study := _read(file, sha256):
                received_at = file.stat().st_mtime
                asked = _number_in(file.with_name(_ASKED))
                seed = _number_in(file.with_name(_SEED))
                packages = _packages_in(file.with_name(_PACKAGES))
                decision = decisions.get(sha256)
                evaluations = _number_in(file.with_name(_EVALUATIONS))
                is_retracted = decision is None and file.with_name(_RETRACTED).exists()
                # Only the first proposal writes these files. A copy of the folder may be younger.
                once = [file.with_name(name) for name in (_ASKED, _SEED)]
                times = [one.stat().st_mtime for one in once if one.exists()]
                first_at = min(received_at, first_decided_at.get(sha256, received_at), *times)
                proposed = asked, seed, packages, evaluations, is_retracted, first_at
                kept.append(StoredStudy(sha256, study, received_at, decision, *proposed))
        approvals = [one for one in history if one.state == "approved"]
        return sorted((_with_limits(one, kept, approvals) for one in kept), key=_last_change)

    def versions(self, name: str) -> list[StoredStudy]:
        """Returns the studies of this name, in the order of ``all``."""
        return [one for one in self.all() if one.study.name == name]

    def decisions(self) -> list[Decision]:
        """Returns all decisions, the oldest first."""
        return self._for_all_versions(self._stored_decisions())

    def withdrawn(self) -> set[str]:
        """Returns the hashes of the studies that are withdrawn now."""
        states = {decision.study: decision.state for decision in self.decisions()}
        return {sha256 for sha256, state in states.items() if state == "withdrawn"}

    def _for_all_versions(self, decisions: list[Decision]) -> list[Decision]:
        """Returns the decisions, with a copy of each withdrawal for the other approved versions."""
        name_of = cache(self.name_of)
        approved: dict[str, None] = {}
        complete: dict[tuple[str, float], Decision] = {}
        for decision in decisions:
            covered = [decision.study]
            if decision.state == "withdrawn" and (name := name_of(decision.study)):
                covered += [one for one in approved if name_of(one) == name]
            for study in covered:
                complete[study, decision.decided_at] = decision.model_copy(update={"study": study})
                approved.pop(study, None)
            if decision.state == "approved":
                approved[decision.study] = None
        return [*complete.values()]

    def name_of(self, sha256: str) -> str:
        """Returns a study's name, or "". It does not check the hash, so that a change of a
        version's file neither revives a withdrawn study nor hides what has left.
        """
        with suppress(OSError, ValueError, LookupError, TypeError):
            return str(json.loads((self._folder / sha256 / _STUDY).read_bytes())["name"])
        return ""

    def _stored_decisions(self) -> list[Decision]:
        if not self._decisions.exists():
            return []
        try:
            with explain_os_errors(f"read {self._decisions}"):
                return _DECISIONS.validate_json(self._decisions.read_bytes())
        except ValidationError:
            raise UserError(
                f"{self._decisions} is damaged. Restore it, or delete it and decide again."
            ) from None

    def stamp(self) -> tuple[int, int]:
        """Returns a value that changes with every decision. This is cheap."""
        with suppress(OSError):
            status = self._decisions.stat()
            return status.st_mtime_ns, status.st_size
        return 0, 0

    def decide(
        self,
        kept: StoredStudy,
        state: State,
        *,
        data: str = "",
        mapping: TableMapping | None = None,
        mapping_file: str | None = None,
        reason: str = "",
        person: str = "",
        trainings: int | None = None,
        evaluations: int | None = None,
        sandbox: bool = False,
        validates: bool = False,
    ) -> None:
        """Store a decision. reason: a text for the organiser."""
        if kept.state not in _MAY_FOLLOW[state]:
            right = "withdraw" if state == "rejected" else "reject"
            remedy = f" Use fluffle site {right}." if kept.state in ("waiting", "approved") else ""
            raise UserError(f"The {kept} is {kept.state}, so it cannot be {state}.{remedy}")
        if len(reason) > MAX_REASON:
            raise UserError(f"The reason is too long. Use at most {MAX_REASON} characters.")
        decision = Decision(
            study=kept.sha256,
            state=state,
            reason=printable(reason, MAX_REASON),
            decided_at=time.time(),
            by=signature(person),
            mapping=mapping,
            mapping_file=mapping_file,
            data=data,
            trainings=trainings,
            evaluations=evaluations,
            sandbox=sandbox or None,
            validates=validates or None,
        )
        with explain_os_errors(f"write {self._decisions}"), FileLock(self._folder / ".lock"):
            self.check_open(kept)
            made = self._for_all_versions([*self._stored_decisions(), decision])
            replace_file(self._decisions, _DECISIONS.dump_json(made, indent=1, exclude_none=True))

    def check_open(self, kept: StoredStudy) -> None:
        """Refuse a study that is retracted, even if it was not when ``kept`` was read."""
        folder = self._folder / kept.sha256
        if kept.decision is None and ((folder / _RETRACTED).exists() or not folder.exists()):
            raise UserError(
                f"The organiser has retracted the {kept}. A decision needs a new proposal."
            )

    def unpack(self, kept: StoredStudy) -> str:
        """Write the files of an approved study. Returns its task as ``PATH/FILE.py:Class``."""
        if kept.state != "approved":
            raise UserError(f"The {kept} is {kept.state}. Its code runs only after an approval.")
        code = self._folder / kept.sha256 / "code"
        with explain_os_errors(f"write {code}"):
            for name, content in kept.study.code.items():
                file = code / name
                if not file.exists() or file.read_bytes() != content:
                    make_folders(file.parent)
                    replace_file(file, content)
        return str(code / kept.study.task)


def signature(person: str) -> str:
    """Returns the name that a person has given, with the user on this machine."""
    return f"{printable(person, 100)} (user {_user()})" if person else _user()


def minute_of(at: float) -> str:
    """Returns the day and the minute, in local time."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))


def _with_limits(
    kept: StoredStudy, studies: list[StoredStudy], approvals: list[Decision]
) -> StoredStudy:
    """Returns a version with what it takes from the approvals of all versions of its study."""
    asked = {one.sha256: one.asked_amounts for one in studies if one.study.name == kept.study.name}
    of_study = [one for one in approvals if one.study in asked]
    last = next((one for one in reversed(of_study) if one.study == kept.sha256), None)
    usual = last.amounts if last else kept.asked_amounts
    limits = own_limits(((asked[one.study], one.amounts) for one in of_study), usual)
    if last and (kept.approval or last is of_study[-1]):
        limits = last.amounts
    elif last:
        limits = limits.otherwise(last.amounts)
    elif kept.asked == 0:  # a limit is no reason to train
        limits = Amounts(None, limits.evaluations)
    return replace(kept, last_approval=last, limits=limits)


def _last_change(kept: StoredStudy) -> float:
    return kept.decision.decided_at if kept.decision else kept.received_at


def _number_in(file: Path) -> int | None:
    with suppress(OSError, ValueError):
        return int(file.read_text())
    return None


def _packages_in(file: Path) -> tuple[str, ...]:
    with suppress(OSError, ValidationError):
        return PACKAGE_LIST.validate_json(file.read_bytes())
    return ()


def _read(file: Path, sha256: str) -> Study | None:
    """Returns the study in a file, if it still has this hash."""
    with suppress(OSError, ValidationError):
        study = Study.model_validate_json(file.read_bytes())
        if study.sha256 == sha256:
            return study
    _log.warning(
        f"{file} is unreadable or was changed, so it is ignored. Ask the organiser to propose the "
        "study again.",
        extra={"kind": "changed study"},
    )
    return None


def _user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        return str(os.getuid())
