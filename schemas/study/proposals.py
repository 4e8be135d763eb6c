"""A study is what a site approves: the code of a task, the settings with which sites train it, and
a purpose. The organiser proposes a study in a letter, and sites answer with their decisions.
"""

import hashlib
import io
import json
import tokenize
from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field, TypeAdapter, model_validator

from fluffle.base.errors import UserError
from fluffle.base.toml_text import value_text
from fluffle.plugins.code_files import CodeFiles, code_sha256
from fluffle.schemas.experiment import Experiment
from fluffle.schemas.plan import Plan
from fluffle.schemas.study.allowed_variation import Variation, single_terms, term_or_default
from fluffle.schemas.study.letters import Letter
from fluffle.schemas.tables.columns import Columns, without_scales
from fluffle.schemas.tables.participation import Resident
from fluffle.schemas.tables.task_and_partition import VALIDATORS
from fluffle.schemas.wire.field_types import Name, Strict, Text
from fluffle.schemas.wire.protection import (
    parse_setting,
    promise_headers,
    promises_in,
    protects_as_approved,
)

MAX_FILES = 100
MAX_PURPOSE = 2000
MAX_REASON = 200
#: A site tells the organiser about this many studies, the newest ones.
MAX_TOLD = 500
MAX_USES = 2**54
#: The keys of a proposal that travel as headers.
_AS_HEADERS = ("trainings", "evaluations", "seed")
#: So do the packages, as JSON in pieces, because receivers take only few and short headers.
_PACKAGES = "packages."
_PIECE = 500
MAX_PACKAGES_TEXT = 16 * _PIECE

Sha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
#: A name that stays inside a folder, and means the same file on every system.
_FileName = Annotated[
    str, Field(pattern=r"^([A-Za-z0-9_]{1,64}/){0,8}[A-Za-z0-9_][A-Za-z0-9_-]{0,63}\.py$")
]
State = Literal["waiting", "approved", "rejected", "withdrawn"]
#: How the reason begins with which a site declines a run after a withdrawal.
WITHDRAWN = "the site has withdrawn "
REJECTED = "the site has rejected "
USED_UP = "the site has approved "
#: The second of these reasons means the limit of ``dp_sgd.trainings``.
BUDGET_SPENT = "the site's privacy budget covers no further update"
TRAININGS_DONE = "the site has done the trainings that this run has planned"
TOO_FEW = "the site withholds its updates, because they would come from too few patients"
ONLY_VALIDATES = "the site only validates. After the run, fluffle study table asks for its result"
COLUMNS_KEY = "task.columns"
#: A site checks or prepares these once, for its approval.
_NEVER_VARY = (
    COLUMNS_KEY,
    "task.hub_models",
    "task.folds",
    "task.final_model",
    "task.threshold",
    "secure_aggregation.helper_key",
)
_COLUMNS: TypeAdapter[Columns] = TypeAdapter(Columns)
PACKAGE_LIST = TypeAdapter(tuple[str, ...])
#: The keys of [aggregation] behind ``Plan.asks``. Approvals have always covered FedNova's number.
_STRATEGY_KEYS = {
    "control-variate-I": {"strategy": "scaffold", "control_option": "I"},
    "control-variate-II": {"strategy": "scaffold"},
    "feddyn": {"strategy": "feddyn"},
}


class Refusal(Enum):
    """Why a site declines a run or a request. Only a text travels."""

    STUDY_REJECTED = auto()
    STUDY_WITHDRAWN = auto()
    VALIDATES = auto()
    NOTHING_LEFT = auto()
    OTHER = auto()
    BUDGET_SPENT = auto()
    TRAININGS_DONE = auto()
    TOO_FEW_PATIENTS = auto()

    @classmethod
    def of(cls, reason: str) -> Refusal:
        """Returns what a site's text means."""
        meanings = {
            WITHDRAWN: cls.STUDY_WITHDRAWN,
            REJECTED: cls.STUDY_REJECTED,
            ONLY_VALIDATES: cls.VALIDATES,
            USED_UP: cls.NOTHING_LEFT,
            BUDGET_SPENT: cls.BUDGET_SPENT,
            TRAININGS_DONE: cls.TRAININGS_DONE,
            TOO_FEW: cls.TOO_FEW_PATIENTS,
        }
        return next((one for text, one in meanings.items() if reason.startswith(text)), cls.OTHER)

    @property
    def is_decision(self) -> bool:
        """Whether the site's people have decided not to train the study."""
        return self in (Refusal.STUDY_REJECTED, Refusal.STUDY_WITHDRAWN, Refusal.VALIDATES)


class Study(Strict):
    """All that a site approves. If one character changes, it is another study."""

    #: ``experiment.name`` of the study's runs.
    name: str = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$")
    purpose: str = Field(min_length=1, max_length=MAX_PURPOSE)
    #: ``FILE.py:Class``.
    task: str = Field(pattern=r"^[A-Za-z0-9_-]{1,64}\.py:\w{1,100}$")
    #: The text of the task's file, and of the local modules that it imports.
    files: dict[_FileName, str] = Field(max_length=MAX_FILES)
    #: The result of ``site_settings``.
    settings: dict[str, str] = Field(max_length=500)
    #: The result of ``promises_of``.
    promises: dict[str, str] = Field(default_factory=dict, max_length=32)
    #: The keys in which runs may differ, as in ``single_terms``. These values replace those of the
    #: settings and promises.
    varies: dict[str, Variation] = Field(default_factory=dict, max_length=64)

    @model_validator(mode="after")
    def _can_be_read(self) -> Self:
        if self.task.partition(":")[0] not in self.files:
            raise ValueError("the task's file is missing")
        if fixed := [key for key in self.varies if key.startswith(_NEVER_VARY)]:
            raise ValueError(f"{fixed[0]} must be the same in all runs of a study")
        if len({name.lower() for name in self.files}) < len(self.files):
            raise ValueError("two files differ only in case, so on a Mac they would be one file")
        for name, text in self.files.items():
            if not _is_utf8(text):
                raise ValueError(f"{name} names another encoding than UTF-8")
        return self

    @property
    def sha256(self) -> str:
        """The hash by which people approve this study."""
        fields = self.model_dump(exclude_defaults=True)
        return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()

    @property
    def earlier_sha256(self) -> str:
        """The hash of this study in approvals that 0.3.0 has stored."""
        return self.model_copy(update={"promises": {}}).sha256

    @property
    def code(self) -> CodeFiles:
        """The bytes of the files."""
        return {name: text.encode() for name, text in self.files.items()}

    @property
    def columns(self) -> Columns:
        """The columns that the study declares. Raises: UserError if they cannot be read."""
        if COLUMNS_KEY not in self.settings:
            return ()
        try:
            return _COLUMNS.validate_python(parse_setting(self.settings[COLUMNS_KEY]))
        except ValueError:
            raise UserError(
                "This release cannot read the study's columns. Install the organiser's release."
            ) from None

    @property
    def modules(self) -> set[str]:
        """The files that the task imports. Its own file may be called like a package it uses."""
        return self.files.keys() - {self.task.partition(":")[0]}

    def has_task_of(self, plan: Plan) -> bool:
        """Returns whether the plan's run has this study's name and code."""
        return (
            plan.run is not None
            and plan.run.experiment == self.name
            and code_sha256(self.code) in (plan.run.sha256, plan.run.study_sha256)
            and plan.task.name.rpartition(":")[2] == self.task.partition(":")[2]
        )

    @property
    def fixed_terms(self) -> dict[str, str]:
        """The settings and promises that every run must have."""
        return self._fixed_terms(self.promises | self.settings)

    def _fixed_terms(self, terms: dict[str, str]) -> dict[str, str]:
        if not self.varies:
            return terms
        return {key: text for key, text in single_terms(terms).items() if key not in self.varies}

    def _varied_terms(self, plan: Plan) -> dict[str, str]:
        terms = single_terms(terms_of(plan))
        # Who validates changes nothing for those who train. A validator looks at its approval.
        return {key: term_or_default(terms, key) for key in self.varies if key != VALIDATORS}

    def other_settings(self, plan: Plan) -> list[str]:
        """Returns the keys in which the plan differs from this study, except by more protection."""
        approved = self.fixed_terms
        found = self._fixed_terms(terms_of(plan))
        fixed = [
            k
            for k in approved | found
            if not protects_as_approved(k, approved.get(k), found.get(k))
        ]
        varied = [
            k for k, text in self._varied_terms(plan).items() if not self.varies[k].allows(k, text)
        ]
        return sorted(fixed + varied)

    def covers(self, plan: Plan) -> bool:
        """Returns whether an approval of this study allows the plan's run."""
        return self.has_task_of(plan) and not self.other_settings(plan)

    def is_exactly(self, plan: Plan) -> bool:
        """Returns whether the plan has this study's settings, and no more protection."""
        is_listed = all(
            self.varies[key].has(text) for key, text in self._varied_terms(plan).items()
        )
        return is_listed and self.fixed_terms == self._fixed_terms(terms_of(plan))

    def lets_validate(self, site: str) -> bool:
        """Returns whether the site trains in some runs of the study, and validates in others."""
        return VALIDATORS in self.varies and self.varies[VALIDATORS].has(value_text(site))


class Proposal(Letter):
    """The organiser asks these sites to approve a study."""

    kind: ClassVar[str] = "proposal"

    study: Study
    sites: tuple[Resident, ...] = Field(max_length=500)
    #: Seconds since 1970. A proposal that is sent again is a new letter, which sites answer again.
    sent_at: float = Field(ge=0, lt=1e11)
    #: For how many trainings the organiser asks.
    #: 0: these sites only validate.
    trainings: int | None = Field(None, ge=0, le=MAX_USES)
    #: For how many evaluations it asks.
    evaluations: int | None = Field(None, ge=1, le=MAX_USES)
    #: The task's ``self.seed`` in all runs of the study.
    seed: int | None = Field(None, ge=0, lt=2**32)
    #: What the task needs, as lines of a requirements.txt. They only inform the site's people.
    packages: tuple[str, ...] = ()

    def headers(self) -> dict[str, int | str]:
        """See ``Letter``."""
        asked = self.model_dump(include={*_AS_HEADERS}, exclude_none=True)
        text = json.dumps(self.packages) if self.packages else ""
        pieces = {
            f"{_PACKAGES}{start // _PIECE:02}": text[start : start + _PIECE]
            for start in range(0, len(text), _PIECE)
        }
        return {**promise_headers(self.study.promises), **asked, **pieces}

    def _json(self) -> str:
        left_out: dict[str, Any] = dict.fromkeys((*_AS_HEADERS, "packages"), True)
        left_out["study"] = {"promises"} if self.study.varies else {"promises", "varies"}
        return self.model_dump_json(exclude=left_out)

    def _with_headers(self, headers: Mapping[str, int | str]) -> Self:
        study = self.study.model_copy(update={"promises": promises_in(headers)})
        more = {"study": study, **{key: headers.get(key) for key in _AS_HEADERS}}
        text = "".join(str(headers[key]) for key in sorted(headers) if key.startswith(_PACKAGES))
        packages = PACKAGE_LIST.validate_json(text or "[]")
        return self.model_validate(dict(self) | more | {"packages": packages})


class Retraction(Letter):
    """The organiser takes back the proposals of a study that were sent before this letter."""

    kind: ClassVar[str] = "retraction"

    study: Sha256
    #: Seconds since 1970, as in a proposal.
    sent_at: float = Field(ge=0, lt=1e11)


class ReleasedError(Letter):
    """The text of a failure, which a person at the site has read and released."""

    kind: ClassVar[str] = "released-error"

    study: Sha256
    run_id: Name
    text: Text


class StudyStatus(Strict):
    """Where a study stands at one site."""

    state: State
    reason: str = Field("", max_length=MAX_REASON)


class StudyStatuses(Letter):
    """A site tells where its studies stand. This letter replaces the site's earlier ones."""

    kind: ClassVar[str] = "standings"

    studies: dict[Sha256, StudyStatus] = Field(max_length=MAX_TOLD)
    #: Why the site takes no proposals at the moment; "" if it takes them.
    closed: str = Field("", max_length=MAX_REASON)


def site_settings(plan: Plan) -> dict[str, str]:
    """Returns the settings that decide what a site computes and sends, as TOML values by
    TABLE.KEY. Defaults are left out, so that a release can add keys.
    """
    tables = {"task", "partition", "training", "weights"}
    settings = plan.model_dump(include=tables, exclude_defaults=True)  # JSON would lose inf
    settings["task"].pop("name", None)
    settings["task"].pop("validators", None)
    if plan.task.folds:
        settings["task"]["fold"] = plan.task.fold or 0
    settings["aggregation"] = _STRATEGY_KEYS.get(plan.asks or "", {})
    if plan.task.columns:
        declared = without_scales(plan.task.columns)
        settings["task"]["columns"] = [one.model_dump(exclude_defaults=True) for one in declared]
    if plan.update:
        settings["update"] = [step.model_dump() for step in plan.update]
    if plan.dp_sgd is not None:
        settings["dp_sgd"] = plan.dp_sgd.model_dump()
    if plan.secure is not None:
        masked = plan.secure.model_dump(include={"helper_key", "min_clients"})
        settings["secure_aggregation"] = masked
    return dict(_flatten(settings))


def privacy_promises(experiment: Experiment) -> dict[str, str]:
    """Returns what the aggregator does for ``[privacy]``. A site cannot see whether it does."""
    if experiment.privacy is None:
        return {}
    keys = {"clip_norm", "noise_multiplier", "mechanism"}
    if experiment.privacy.noise == "system":  # the stronger of the two values
        keys.add("noise")
    return dict(_flatten({"privacy": experiment.privacy.model_dump(include=keys)}))


def promises_of(plan: Plan, privacy: Mapping[str, str]) -> dict[str, str]:
    """Returns the protection that ``site_settings`` leaves out. privacy: ``privacy_promises``."""
    keys = {"max_weight", "signed"}
    masked = plan.secure.model_dump(include=keys, exclude_none=True) if plan.secure else {}
    declared = {key: text for key, text in privacy.items() if key.startswith("privacy.")}
    return dict(sorted([*declared.items(), *_flatten({"secure_aggregation": masked})]))


def terms_of(plan: Plan) -> dict[str, str]:
    """Returns the settings and promises of a plan as a site receives it."""
    return promises_of(plan, dict(plan.run.promises if plan.run else ())) | site_settings(plan)


def _flatten(settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for name, table in settings.items():
        if isinstance(table, Mapping):
            yield from ((f"{name}.{key}", value_text(value)) for key, value in table.items())
        else:
            yield name, value_text(table)


def _is_utf8(text: str) -> bool:
    """Returns whether Python reads this file as UTF-8. With a line such as ``# coding: utf-7``,
    Python would execute other code than a person reads.
    """
    lines = io.BytesIO(text.replace("\r\n", "\n").replace("\r", "\n").encode())
    try:
        return tokenize.detect_encoding(lines.readline)[0] in ("utf-8", "utf-8-sig")
    except SyntaxError:
        return False
