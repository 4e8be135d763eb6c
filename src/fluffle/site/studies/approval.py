"""Finds a site's studies, and decides about them. The commands and the site's page both call this.

All functions raise UserError. None runs a study's code.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from fluffle.base.errors import UserError, printable
from fluffle.plugins.code_files import hashes_of
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.site.policy.description import describe_isolation
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.setup.container import Container
from fluffle.site.setup.folder import POLICY, SiteFolder
from fluffle.site.studies.approved_usage import Use
from fluffle.site.studies.data_check import DataCheck, check_data
from fluffle.site.studies.disclosure_report import DisclosureReport
from fluffle.site.studies.disclosure_sheet import disclosure_sheet
from fluffle.site.studies.mapping_text import MappingChange, mapping_change, mapping_lines
from fluffle.site.studies.named_paths import checked
from fluffle.site.studies.privacy_text import covered_trainings
from fluffle.site.studies.proposal_diff import compared_versions, with_changes
from fluffle.site.studies.review import (
    AMOUNT,
    ISOLATION,
    Review,
    escape_unprintable,
    packages_note,
    review,
)
from fluffle.site.studies.scope_text import limits_note
from fluffle.site.studies.site_state import FederationRecords, SiteState
from fluffle.site.studies.store import NO_MAPPING, Decision, StoredStudy, StudyStore, minute_of
from fluffle.site.studies.withheld_errors import WithheldErrors
from fluffle.worker.files.study_columns.mapping_file import MAPPING, read_mapping
from fluffle.worker.files.study_data import Progress
from fluffle.worker.tasks.task_hash_check import SHORT

OFFER = "data of the earlier approval"
APPROVED_MAPPING = "mapping of the last approval"
USED_UP = "used up"
#: How a line begins that the person must not overlook, although the decision is stored.
WARNING = "Warning: "
BEFORE_RELEASE = (
    "The text of an error can quote patients' data. No noise and no privacy budget protects it, "
    "so read all of it before you release it."
)


class Inputs(NamedTuple):
    """The data that a person names for a study. What is not named stays as last approved."""

    data: Path | None
    mapping_file: Path | None = None
    #: The hash of an approved study, whose data and mapping replace those that are not named.
    like: str = ""
    #: Tells the person how far the check of files is.
    progress: Progress | None = None
    #: Whether the data need no mapping, although an approval or the site's folder has one.
    without_mapping: bool = False


class _Mapping(NamedTuple):
    """A mapping for an approval."""

    table: TableMapping | None
    #: As ``Decision.mapping_file``.
    file: str | None
    #: Tells the person where it comes from.
    origin: str
    #: For an earlier approval's copy: what its file has instead.
    change: MappingChange | None = None


class ShownError(NamedTuple):
    """An error of a study, for a person."""

    id: str
    title: str
    text: str
    is_released: bool
    state: str


@dataclass(frozen=True)
class SiteStudy:
    """A study that was proposed to a site."""

    site_state: SiteState
    records: FederationRecords
    kept: StoredStudy

    @property
    def site(self) -> SiteFolder:
        """The site's settings."""
        return self.site_state.site

    @property
    def federation(self) -> str:
        """The name of the study's federation."""
        return self.records.name

    @property
    def stored(self) -> StudyStore:
        """The files of the federation's studies."""
        return self.records.store

    @property
    def disclosures(self) -> DisclosureReport:
        """What the audit log of the study's federation says."""
        return self.records.disclosures

    @property
    def state(self) -> str:
        """Where the study stands in a list: as ``shown_state``, or "used up"."""
        use: Use = "evaluations" if self.kept.only_validates else "trainings"
        with suppress(UserError, OSError):  # a list must lead to the withdrawal even without a log
            if (approval := self.kept.approval) and self.disclosures.usage.objection(approval, use):
                return USED_UP
        return self.kept.shown_state

    @cached_property
    def versions(self) -> list[StoredStudy]:
        """All studies of this name, the oldest first."""
        name = self.kept.study.name
        return sorted((one for one in self.records.studies if one.study.name == name), key=_arrival)

    @property
    def other_versions(self) -> list[StoredStudy]:
        """As ``versions``, without this one."""
        return [one for one in self.versions if one.sha256 != self.kept.sha256]

    @property
    def approved_versions(self) -> list[StoredStudy]:
        """The approved studies of this name, which a withdrawal ends."""
        return [one for one in self.versions if one.approval]

    @property
    def has_run(self) -> bool:
        """Whether the site has taken part in a run of this version."""
        with suppress(UserError, OSError):  # as in ``state``
            return bool(self.disclosures.of_version(self.kept.sha256).runs.joined)
        return False

    @property
    def compared(self) -> list[StoredStudy]:
        """The versions whose differences from this one a person is shown."""
        return compared_versions(self.kept, self.other_versions, self.records.decisions)

    @property
    def offer(self) -> Decision | None:
        """The approval of an earlier version, whose data and mapping a person may use again."""
        hashes = {one.sha256 for one in self.compared}
        approvals = (one for one in reversed(self.records.decisions) if one.state == "approved")
        return next((one for one in approvals if one.study in hashes), None)

    @property
    def _policy(self) -> SitePolicy:
        return self.site_state.policy

    @property
    def _container(self) -> Container | None:
        return self.site_state.container

    @property
    def sandbox_note(self) -> str:
        """What a person must know if a new approval would no longer require the sandbox."""
        was_required = self.kept.last_approval and self.kept.last_approval.sandbox
        is_lost = was_required and not self._policy.code.sandbox
        return "The last approval required the sandbox. The new one does not." if is_lost else ""

    @property
    def packages_note(self) -> str:
        """What a person must do about the study's packages; "" if nothing."""
        return packages_note(self.kept, in_container=self._container is not None)

    @cached_property
    def budget_note(self) -> str:
        """How many trainings the privacy budget covers; "" without one."""
        if not self._policy.has_privacy_budget:
            return ""
        used = self.disclosures
        text = covered_trainings(self.kept.study, self._policy, used.rho, used.account)
        return escape_unprintable(text)

    def review(self) -> Review:
        """Returns all that an approval covers."""
        usage = self.disclosures.usage
        in_container = self._container is not None
        shown = review(
            self.kept, self.site.name, self.federation, self._policy, usage, in_container
        )
        if obstacle := self.site_state.sandbox_obstacle:
            shown.parts[ISOLATION] = [obstacle]
        if self.state == USED_UP:
            shown.facts["state"] += ", but the approved amount is used up"
        if self.kept.approval and self.sandbox_note:
            shown.facts["state"] += ", but only for the sandbox, so it cannot run now"
        if self.budget_note and not self.kept.only_validates:
            shown.parts[AMOUNT].append(self.budget_note)
        if self.disclosures.damage:
            shown.facts["audit log"] = self.disclosures.verdict
        if errors := self.errors():
            shown.facts["errors"] = f"{len(errors)}, which fluffle site errors shows"
        if approval := self.offer:
            shown.parts[OFFER] = [
                escape_unprintable(
                    f"{approval.data}, {'with its' if approval.mapping else 'without a'} mapping"
                ),
                f"To use them again, approve with --like {approval.study[:SHORT]}.",
            ]
        last = self.kept.last_approval or self.offer
        if last and (lines := [*mapping_lines(last.mapping), *self._changed_lines(last)]):
            shown.parts[APPROVED_MAPPING] = lines
        shown = replace(shown, warning=self.site_state.sandbox_warning)
        return with_changes(shown, self.kept, self.compared)

    def errors(self) -> list[ShownError]:
        """Returns the study's errors, the newest first."""
        failures = WithheldErrors(self.stored)
        released_by = {one.failure.id: one.by for one in failures.releases()}
        shown = []
        for one in failures.of(self.kept.sha256):
            often = f" ({one.count:,} times in all)" if one.count > 1 else ""
            title = f"{minute_of(one.at)}: the {one.during} failed in run {one.run_id}{often}"
            state = "This text is not released."
            if by := released_by.get(one.id):
                has_left = one.id in self.disclosures.of_study(one.study).released
                why = "yet" if failures.may_leave(one.study) else "while the study is withdrawn"
                state = f"Released by {by}, {'and sent' if has_left else f'but not sent {why}'}."
            shown.append(
                ShownError(
                    one.id, title, escape_unprintable(one.text), bool(by), escape_unprintable(state)
                )
            )
        return shown

    def release(self, error_id: str, person: str) -> list[str]:
        """Allow the text of one error to leave."""
        failure = WithheldErrors(self.stored).release(self.kept.sha256, error_id, person)
        return [
            "released this text, which the running site sends once:",
            escape_unprintable(failure.text),
        ]

    def report(self) -> Review:
        """Returns what has left the site for all versions of this study."""
        where = f"{self.site.name}, in the federation {self.federation}"
        decisions = self.records.decisions
        return disclosure_sheet(self.versions, where, decisions, self._policy, self.disclosures)

    def check_paths(self, inputs: Inputs) -> None:
        """Look at the paths that are named, but read no data."""
        if inputs.data:
            self._place(inputs)
        if inputs.mapping_file:
            self._mapping(inputs)

    def check(self, inputs: Inputs) -> DataCheck:
        """Returns how data fit the study."""
        place, trains = self._place(inputs), not self.kept.only_validates
        return self._check(place, self._mapping(inputs).table, trains, inputs.progress)

    def approve(
        self,
        inputs: Inputs,
        trainings: int | None,
        evaluations: int | None,
        person: str,
    ) -> list[str]:
        """Store an approval. Like the other decisions, it returns the lines for the person."""
        kept = self.kept
        self.stored.check_open(kept)
        place = self._place(inputs)
        self._check_policy()
        amounts = kept.amounts(trainings, evaluations)
        mapping = _Mapping(None, None, "")
        notes = []
        if kept.study.columns or inputs.mapping_file:
            mapping = self._mapping(inputs)
            notes = self._check_fit(place, mapping, amounts.trainings != 0, inputs.progress)
        if trainings is None and amounts == kept.amounts() and (note := limits_note(kept)):
            notes.append(note)
        if note := self.sandbox_note:
            notes.append(note)
        validates = amounts.trainings == 0 or kept.study.lets_validate(self.site.name)
        self.stored.decide(
            kept,
            "approved",
            data=place,
            mapping=mapping.table,
            mapping_file=mapping.file,
            trainings=amounts.trainings,
            evaluations=amounts.evaluations,
            person=person,
            sandbox=self._policy.code.sandbox,
            validates=validates,
        )
        if validates:
            notes.append("A model that the site has not trained is measured on all its examples.")
        if amounts.trainings != 0 and self.budget_note:
            notes.append(self.budget_note)
        notes.append(describe_isolation(self._policy.code.sandbox))
        if note := self.packages_note:
            notes.append(note)
        where = f"{place} in the container" if self._container else place
        return [
            f"approved the {kept}, on the data {where}, for {amounts}",
            *map(escape_unprintable, notes),
        ]

    def reject(self, reason: str, person: str) -> list[str]:
        """Store a rejection."""
        self.stored.decide(self.kept, "rejected", reason=reason, person=person)
        stays = "stays approved. To stop it, withdraw."
        return [f"rejected the {self.kept}", *(f"The {v} {stays}" for v in self.approved_versions)]

    def withdraw(self, reason: str, person: str) -> list[str]:
        """Take back the approvals of all versions of the study."""
        ended = self.approved_versions or [self.kept]
        self.stored.decide(ended[-1], "withdrawn", reason=reason, person=person)
        elsewhere = [
            f"The {one.kept} of the federation {one.federation} stays approved."
            for one in studies_of(self.site_state)
            if one.federation != self.federation
            and one.kept.approval
            and one.kept.study.name == self.kept.study.name
        ]
        return [
            *(f"withdrew the approval of the {one}" for one in ended),
            "Updates that were sent stay in the model.",
            *elsewhere,
        ]

    def changed_mapping(self, approval: Decision) -> MappingChange | None:
        """Returns how the file of an approval's mapping now differs from the approval's copy."""
        return mapping_change(self.site.folder, approval) if self.kept.study.columns else None

    def _changed_lines(self, approval: Decision) -> list[str]:
        change = self.changed_mapping(approval)
        return [change.heading, *change.lines] if change else []

    def here(self, place: str) -> Path:
        """Returns this process's path for a path of the running site."""
        outside = self._container.outside(place) if self._container else Path(place)
        return outside if outside.exists() else Path(place)

    def _approval_of(self, digits: str) -> Decision:
        other = find_study(self.site_state, digits, self.federation)
        if other.kept.last_approval is None:
            raise UserError(
                f"The {other.kept} is {other.kept.shown_state}, so it has no data. Name the data."
            )
        return other.kept.last_approval

    def _mapping(self, inputs: Inputs) -> _Mapping:
        if inputs.without_mapping:
            if inputs.mapping_file:
                raise UserError("Name a mapping, or choose to use none, but not both.")
            return _Mapping(None, NO_MAPPING, "There is no mapping.")
        last = self._approval_of(inputs.like) if inputs.like else self.kept.last_approval
        if inputs.mapping_file or last is None:
            return self._mapping_in(inputs.mapping_file)
        change = self.changed_mapping(last)
        if change and not inputs.like:
            if last.mapping and not last.mapping_file:  # the file may be that of another study
                raise UserError(
                    f"{change.file} differs from the approved mapping. To use this file, name it "
                    f"with --mapping. To keep the approved one, give --like {last.study[:SHORT]}."
                )
            new = self._mapping_in(change.file)
            return new._replace(origin=f"{new.origin} It has changed since the last approval.")
        origin = f"The mapping is that of the approval of {last.study[:SHORT]}."
        if last.mapping is None:
            origin = f"The approval of {last.study[:SHORT]} has no mapping."
        return _Mapping(last.mapping, last.mapping_file, origin, change)

    def _mapping_in(self, named: Path | None) -> _Mapping:
        folder = self.site.folder
        file = named or folder / MAPPING
        with checked("mapping", file):
            table = read_mapping(folder, named)
        # The site's folder has another path in its container, and may be moved.
        place = file.parent.resolve() / file.name
        is_inside = place.is_relative_to(folder.resolve())
        stored = str(place.relative_to(folder.resolve()) if is_inside else file.absolute())
        origin = "There is no mapping." if table is None else f"The mapping is the file {file}."
        return _Mapping(table, stored if table else None, origin)

    def _place(self, inputs: Inputs) -> str:
        """Returns the path under which the running site finds the data."""
        last = self._approval_of(inputs.like) if inputs.like else self.kept.last_approval
        data = inputs.data or (Path(last.data) if last else None)
        if data is None:
            offer = ""
            if approval := self.offer:
                offer = (
                    f" For {escape_unprintable(approval.data)} again, give --like "
                    f"{approval.study[:SHORT]}."
                )
            raise UserError(f"The option --data is missing. Name the study's data.{offer}")
        with checked("data", data):
            if self._container is not None:
                return self._container.inside(data)
            if not data.exists():
                raise UserError(f"there is no data at {data}")
        return str(data.absolute())

    def _check(
        self, place: str, mapping: TableMapping | None, trains: bool, progress: Progress | None
    ) -> DataCheck:
        if not self.kept.study.columns:
            raise UserError(
                f"The {self.kept} declares no columns, so a table cannot be checked or mapped. Its "
                "code reads the data as they are."
            )
        data = self.here(place)
        return check_data(self.kept.study, data, mapping, self._policy, trains, progress)

    def _check_fit(
        self, place: str, mapping: _Mapping, trains: bool, progress: Progress | None
    ) -> list[str]:
        fit, shortage = self._check(place, mapping.table, trains, progress)
        try:
            fit.check()
        except UserError as error:
            which = "To use one" if mapping.table is None else "For another one"
            raise UserError(f"{error} {mapping.origin} {which}, name its file.") from None
        notes = [fit.verdict, *([WARNING + shortage] if shortage else [])]
        notes += [f"{one.column.name}: {one.text}" for one in fit.columns if one.faults]
        notes += fit.notes
        if mapping.table:
            copied = "The approval has a copy, so after a change, approve again."
            notes.append(f"{mapping.origin} {copied}")
        if change := mapping.change:
            remedy = "To use the file, approve again, and name it as the mapping."
            notes += [WARNING + change.heading, *change.lines, remedy]
        return notes

    def _check_policy(self) -> None:
        study = self.kept.study
        sha256 = hashes_of(study.code)[study.task.partition(":")[0]]
        if objection := self._policy.objection_to_task(sha256):
            raise UserError(
                f"The {self.kept} cannot run, because {objection}. Add the hash to "
                f"{self.site.folder / POLICY}, or remove [tasks] there."
            )
        if obstacle := self.site_state.sandbox_obstacle:
            raise UserError(obstacle)


def _arrival(kept: StoredStudy) -> tuple[float, str]:
    """Neither a decision nor a repeated proposal changes this order."""
    return kept.first_received_at, kept.sha256


def studies_of(state: SiteState, federation: str = "") -> list[SiteStudy]:
    """Returns the studies of one federation, or of all."""
    if federation not in ("", *state.federations):
        raise UserError(f"--federation: choose one of {', '.join(state.federations)}")
    chosen = [one for one in state.federations.values() if federation in ("", one.name)]
    return [SiteStudy(state, records, kept) for records in chosen for kept in records.studies]


def by_study(found: list[SiteStudy]) -> list[list[SiteStudy]]:
    """Returns the versions of each study. The newest version and its study come last."""
    studies: dict[tuple[str, str], list[SiteStudy]] = {}
    for one in sorted(found, key=lambda one: _arrival(one.kept)):
        studies.setdefault((one.federation, one.kept.study.name), []).append(one)
    return sorted(studies.values(), key=lambda versions: _arrival(versions[-1].kept))


def find_study(state: SiteState, digits: str, federation: str) -> SiteStudy:
    """Returns the study whose hash begins with these digits."""
    found = [one for one in studies_of(state, federation) if one.kept.sha256.startswith(digits)]
    if not found or len(digits) < SHORT:
        raise UserError(
            f"{printable(digits, 64)} is not the hash of a study at this site. Give at least "
            f"{SHORT} digits, as fluffle site studies {state.site.folder} shows them."
        )
    if len(found) > 1:
        raise UserError(
            f"Several studies have a hash that begins with {digits}. Give it all, and --federation."
        )
    return found[0]
