"""The policy of a site lists the site's requirements for runs. Only the site can change this TOML
file.

    [tasks]
    sha256 = ["…"]            # of the allowed task files; fluffle site check prints it

    [studies]
    proposals = false         # take no proposals of studies. Default: true

    [code]
    sandbox = false           # let a task reach the network and the site's files. Default: true
    time_limit_s = 3600       # end a training that takes longer

    [steps]
    clip_norm = 1.0           # runs must clip updates at this norm or less
    noise_std = 0.01          # and add noise of this standard deviation or more

    [privacy]
    epsilon = 8.0             # limit for all runs and federations together; needs both [steps] keys
    delta = 1e-5

    [dp_sgd]                  # train only with DP-SGD
    epsilon = 4.0             # limit for each patient, over all runs, studies and federations
    delta = 1e-5
    unit = "row"              # also accept data without groups. Default: "patient"

    [tensors]
    may_leave = ["trainable/*"]

    [metrics]
    may_leave = ["loss"]      # a training's metrics. Default: all, or none with [privacy]

    [evaluation]              # share how good each version is on the held-out examples
    may_leave = ["accuracy", "loss", "auc"]
    min_examples = 10         # held-out patients. Default: 10, or a larger min_count
    min_per_auc_bin = 10      # also share bins of scores, for the AUC of all sites' examples
    intervals = true          # after a run, also standard errors, and counts of patients
    min_per_cell = 10         # and sums for the calibration, and counts of wrong predictions

    [statistics]              # answer fluffle statistics
    may_leave = ["*"]         # names of columns, and "classes"
    category_names = ["sex"]  # also name the frequent words of these columns. Default: of none
    min_count = 10            # also the fewest patients in an update, even without this table
    noise = 2.0

    [patient_table]           # describe all patients of an approved study, without noise
    may_leave = ["*"]         # names of columns
    min_count = 10

    [alone]                   # after a run, train alone, and compare both models in report.txt
    turns = 100               # default: as many as the run has versions

    [numbers]                 # what the metrics of [metrics] and [evaluation] can carry
    digits = 3
    largest = 1e9
    per_message = 16

    [data]
    seed = 42                 # the task's self.seed

    [helper]
    key = "…"                 # secure aggregation: take part only in runs with this helper

    [hours]
    open = "22:00-06:00"      # the site's local time; it trains and sends only in these hours

    [traffic]
    bytes_a_day = 100_000_000
    updates_an_hour = 60
    bytes_a_second = 1_000_000

The sandbox, min_count and [numbers] hold even without their tables. [evaluation], [statistics] and
[patient_table] share only if they are there. No message can change the policy.

The epsilon of [privacy] uses zero-concentrated differential privacy, where the costs add up.
If updates are clipped at C, two different data sets of the site can give updates with a distance of
2C. So with noise of standard deviation s, an update costs rho = (2C / s)^2 / 2. All updates
together are (rho + 2 * sqrt(rho * ln(1 / delta)), delta)-differentially private (Bun and Steinke,
arXiv 1605.02065, propositions 1.3 and 1.6). The noise protects all examples of the site. But values
that get no noise are not protected. So with [privacy], only ``trainable`` tensors may leave the
site. Metrics and reports of failed trainings must not leave the site, because a harmful model could
use them to reveal an example. The number of examples, whether it reaches min_count patients, and
the times of updates are not protected. Neither is what [evaluation], [statistics] and
[patient_table] share.

With ``min_per_cell``, a count is withheld if it, or the rest of its total, is above 0 but below
this number of patients. The key does not limit the task's own metrics, such as the accuracy.

With [patient_table], the ``noise`` of [statistics] must be 1 or more.
"""

import fnmatch
import hashlib
import json
import math
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, time
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Literal

from pydantic import (
    Field,
    NonNegativeInt,
    PositiveInt,
    ValidationError,
    field_validator,
    model_validator,
)

from fluffle.base.toml_file import read_toml
from fluffle.schemas import Plan, UserError
from fluffle.schemas.table_base import NonNegative, Positive, Table
from fluffle.schemas.tables.secure_aggregation import PublicKey
from fluffle.schemas.tables.update_steps import Clip, Custom, Noise, Sparsify, UpdateStep
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.field_types import MAX_METRIC, MAX_METRICS
from fluffle.schemas.wire.update_facts import HEALTH_COUNTS, HEALTH_VERDICTS, SiteHealth

#: The tensors into which the steps of [[update]] turn the trainable weights.
MADE_BY_STEPS = ("sparse/", "range/trainable/", "range/sparse/")
#: A smaller metric is sent as 0, so that its exponent cannot carry further digits.
_SMALLEST = 1e-9
_MIN_COUNT = 10
_HOURS = re.compile(r"([01]\d|2[0-3]):([0-5]\d)-([01]\d|2[0-3]):([0-5]\d)")


class Tasks(Table):
    """The task files that may train at this site."""

    sha256: Annotated[tuple[str, ...], Field(strict=False, min_length=1)]

    @field_validator("sha256")
    @classmethod
    def _are_hashes(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if any(not re.fullmatch(r"[0-9a-f]{64}", one) for one in value):
            raise ValueError("a SHA-256 has 64 digits, 0 to 9 and a to f")
        return value


class ProposedStudies(Table):
    """Whether the site stores the studies that the organiser proposes."""

    proposals: bool = True


class Code(Table):
    """The limits of the process that runs a task's code.

    The organiser writes a site's first policy, so no key here may name a command or a path.
    """

    sandbox: bool = True
    #: For each training, each evaluation, and each loading of the code or the data.
    time_limit_s: Positive | None = None


class RequiredSteps(Table):
    """What the site requires for updates: how strongly they are clipped, and how much noise they
    get.
    """

    clip_norm: Positive | None = None
    noise_std: Positive | None = None


class Privacy(Table):
    """The privacy budget of all updates together."""

    epsilon: Positive
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5


class PatientPrivacy(Privacy):
    """The privacy budget of each patient, which ``studies.patient_account`` counts."""

    #: row: a run may protect single rows, as if each patient had only one.
    unit: Literal["patient", "row"] = "patient"


class AllowedNames(Table):
    """The tensors or metrics that may be sent, as patterns for their names, such as ``loss``."""

    may_leave: Annotated[tuple[str, ...], Field(strict=False)] = ("*",)

    def allows(self, name: str) -> bool:
        """Returns whether the tensor or metric with this name may be sent."""
        return _matches(name, self.may_leave)


class SharedEvaluation(AllowedNames):
    """The metrics of held-out examples that may be sent."""

    #: With fewer held-out patients, nothing is sent. Read it as ``SitePolicy.min_held_out``.
    min_examples: NonNegativeInt = _MIN_COUNT
    #: The fewest examples in a bin of scores. None: no bins are sent.
    min_per_auc_bin: NonNegativeInt | None = None
    #: Whether a chosen version's standard errors and counts of patients and outcomes may be sent.
    intervals: bool = False
    #: The fewest patients in a count of right or wrong predictions, other than 0. None: neither
    #: such counts nor the sums for the calibration are sent.
    min_per_cell: PositiveInt | None = None

    @model_validator(mode="after")
    def _cells_need_intervals(self) -> SharedEvaluation:
        if self.min_per_cell and not self.intervals:
            raise ValueError("min_per_cell needs intervals = true")
        return self


#: What a site without a policy file shares.
ALL_RESULTS = SharedEvaluation(min_examples=0)


class SharedStatistics(AllowedNames):
    """The columns whose statistics may be sent."""

    #: The columns whose frequent words may be sent, although the task's code does not list them.
    category_names: Annotated[tuple[str, ...], Field(strict=False)] = ()
    #: Numbers that would tell of fewer patients are withheld, and so are updates.
    min_count: PositiveInt = _MIN_COUNT
    #: The noise of each number is as large as the effect of this many examples.
    noise: Annotated[NonNegative, Field(le=1000)] = 2.0

    def allows_words(self, column: str) -> bool:
        """Returns whether words from the cells of this column may be sent."""
        return _matches(column, self.category_names)


class SharedPatientTable(AllowedNames):
    """The declared columns that the table of patients may describe."""

    #: The fewest patients in a count, other than 0. With 2, a withheld count would always be 1.
    min_count: int = Field(10, ge=3)


class LocalBaseline(Table):
    """After a run, the site trains without the others, for its own report. Nothing is sent."""

    #: Default: as many as the run has versions.
    turns: PositiveInt | None = None


class MetricLimits(Table):
    """Limits for the metrics of trainings and of held-out examples."""

    #: Significant digits.
    digits: Annotated[int, Field(ge=1, le=17)] = 3
    #: A metric beyond this value is left out.
    largest: Annotated[Positive, Field(ge=1)] = 1e9
    #: Further metrics of a message are left out.
    per_message: NonNegativeInt = 16

    def bounded(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Returns the metrics that may be sent, as they are sent."""
        first = list(metrics.items())[: self.per_message]
        return {name: self.rounded(value) for name, value in first if abs(value) <= self.largest}

    def rounded(self, value: float) -> float:
        """Returns a number as it is sent."""
        return 0.0 if abs(value) < _SMALLEST else float(f"{value:.{self.digits}g}")


class Data(Table):
    """How the task chooses among the site's rows."""

    #: The task's ``self.seed``, whatever seed a run or a study has.
    seed: int | None = Field(None, ge=0, lt=2**32)


class Helper(Table):
    """The helper of secure aggregation that the site trusts."""

    key: PublicKey


class Hours(Table):
    """The hours when the site takes part."""

    open: str

    @field_validator("open")
    @classmethod
    def _are_hours(cls, value: str) -> str:
        if not _HOURS.fullmatch(value) or value[:5] == value[6:]:
            raise ValueError(
                "write the hours as 22:00-06:00, with different times for start and end"
            )
        return value

    def holds(self, at: datetime) -> bool:
        """Returns whether the site takes part at the time ``at``."""
        first, last = (time.fromisoformat(part) for part in self.open.split("-"))
        now = at.time()
        return first <= now < last if first < last else now >= first or now < last


class TrafficLimits(Table):
    """Limits for the messages that the site sends. A day means the last 24 hours, and an hour means
    the last 60 minutes.
    """

    bytes_a_day: PositiveInt | None = None
    updates_an_hour: PositiveInt | None = None
    bytes_a_second: PositiveInt | None = None

    @field_validator("bytes_a_second")
    @classmethod
    def _can_be_held(cls, value: int | None) -> int | None:
        if value is not None and sys.platform != "linux":
            raise ValueError("bytes_a_second works only on Linux; remove it")
        return value


class SitePolicy(Table):
    """The limits that a site's operator has set for the site's trainings and messages."""

    tasks: Tasks | None = None
    studies: ProposedStudies = ProposedStudies()
    code: Code = Code()
    steps: RequiredSteps = RequiredSteps()
    privacy: Privacy | None = None
    dp_sgd: PatientPrivacy | None = None
    tensors: AllowedNames = AllowedNames()
    metrics: AllowedNames | None = None
    evaluation: SharedEvaluation | None = None
    statistics: SharedStatistics | None = None
    patient_table: SharedPatientTable | None = None
    alone: LocalBaseline | None = None
    numbers: MetricLimits = MetricLimits()
    data: Data = Data()
    helper: Helper | None = None
    hours: Hours | None = None
    traffic: TrafficLimits = TrafficLimits()

    @model_validator(mode="after")
    def _epsilon_needs_both(self) -> SitePolicy:
        if self.privacy and (self.steps.clip_norm is None or self.steps.noise_std is None):
            raise ValueError("[privacy] needs clip_norm and noise_std in [steps]")
        return self

    @model_validator(mode="after")
    def _exact_totals_need_noisy_parts(self) -> SitePolicy:
        if self.patient_table and self.statistics and self.statistics.noise < 1:
            raise ValueError(
                "with [patient_table], exact statistics would give small counts by subtraction. "
                "Set noise in [statistics] to 1 or more"
            )
        return self

    @property
    def has_privacy_budget(self) -> bool:
        """Whether the site keeps to itself what no noise covers, such as failures and pauses."""
        return self.privacy is not None or self.dp_sgd is not None

    @property
    def min_count(self) -> int:
        """The fewest patients from whom an update, its metrics or a statistic may come."""
        return self.statistics.min_count if self.statistics else _MIN_COUNT

    @property
    def trusts_centre(self) -> bool:
        """Whether the centre may choose the site's rows, their encoding, and its model."""
        return False

    @property
    def min_held_out(self) -> int:
        """The fewest held-out patients from whom a result may come."""
        if self.evaluation and "min_examples" in self.evaluation.model_fields_set:
            return self.evaluation.min_examples
        return max(_MIN_COUNT, self.min_count)

    @classmethod
    def read(cls, path: Path) -> SitePolicy:
        """Read a policy file. Raises: UserError if it is not valid."""
        try:
            return cls.model_validate(read_toml(path, f"there is no site policy {path}"))
        except ValidationError as error:
            first = error.errors()[0]
            where = ".".join(map(str, first["loc"])) or "the policy"
            raise UserError(f"{path}: {where}: {first['msg']}") from None

    def record(self) -> dict[str, object]:
        """Returns the fields by which the audit log describes this policy."""
        rules = self.model_dump(mode="json", exclude_defaults=True)
        rules["code"] = self.code.model_dump(exclude_none=True)  # so no reader assumes a sandbox
        sha256 = hashlib.sha256(json.dumps(rules, sort_keys=True).encode()).hexdigest()
        return {"policy": rules, "policy_sha256": sha256}

    def objection_to_task(self, sha256: str) -> str:
        """Returns the reason why a task file with this hash may not train at this site, or "" if
        the file is allowed.
        """
        if self.tasks is not None and sha256 not in self.tasks.sha256:
            return f"the policy does not list the hash of the task file (SHA-256 {sha256})"
        return ""

    def objection_to(self, plan: Plan) -> str:
        """Returns the reason why the site must not train with this plan, or "" if the plan is
        allowed.
        """
        if key := plan.task.needs_trust:
            return f"a site with a policy chooses its rows and inputs itself, but the run has {key}"
        clips = [step.norm for step in _on_all_values(plan) if isinstance(step, Clip)]
        stds = [step.std for step in _on_all_values(plan) if isinstance(step, Noise)]
        wanted = self.steps
        if wanted.clip_norm is not None and not any(norm <= wanted.clip_norm for norm in clips):
            return f"the policy requires that updates are clipped to {wanted.clip_norm:g} or less"
        if wanted.noise_std is not None and not any(std >= wanted.noise_std for std in stds):
            return (
                f"the policy requires noise with a standard deviation of {wanted.noise_std:g} or "
                "more"
            )
        if any(isinstance(step, Custom) for step in plan.update or ()):
            return "the policy does not allow custom steps in [[update]]"
        if wanted.clip_norm is not None and wanted.noise_std is not None:
            norm, std = _clip_before_noise(plan) or (math.inf, 0.0)
            if norm > wanted.clip_norm or std < wanted.noise_std:
                return (
                    "the policy requires clipping before the noise, because noise protects only "
                    "updates that were clipped first"
                )
        if plan.training.algorithm is not None and ":" in str(plan.training.algorithm):
            return "the policy does not allow a client algorithm from a file"
        if self.dp_sgd is not None and plan.dp_sgd is None:
            return "the policy requires [dp_sgd] in the experiment"
        roles = {column.role for column in plan.task.columns or ()}
        if roles and "group" not in roles and (objection := self.objection_to_rows()):
            return objection
        return self.objection_to_variates() if plan.sends_variates else ""

    def objection_to_request(self, subject: str, plan: Plan) -> str:
        """Returns "", because the table for each subject decides."""
        return ""

    def objection_to_rows(self) -> str:
        """Returns the reason why DP-SGD must not protect only single rows, or ""."""
        if self.dp_sgd is None or self.dp_sgd.unit == "row":
            return ""
        return (
            "the policy's [dp_sgd] protects patients, but the task's data have no groups. If each "
            'patient has one row, add unit = "row" there'
        )

    def objection_to_variates(self) -> str:
        """Returns the reason why SCAFFOLD's control variates must not be sent, or ""."""
        about = "SCAFFOLD sends a control variate, which is neither clipped nor gets noise"
        if self.privacy is not None:
            return f"{about}, and the policy has [privacy]"
        if self.dp_sgd is not None:
            return f"{about}, and the policy has [dp_sgd]"
        needs_naming = self.steps != RequiredSteps() and "tensors" not in self.model_fields_set
        if needs_naming or not self.tensors.allows("control/0"):
            return (
                f'{about}. To allow this, add "control/*" to may_leave of the policy\'s [tensors]'
            )
        return ""

    def objection_to_tensors(self, names: Iterable[str]) -> str:
        """Returns the reason why tensors with these names must not be sent, or "" if all of them
        may be sent.
        """
        for name in names:
            if not self.tensors.allows(name):
                return f"the policy does not allow {name} to leave the site"
            if name.startswith(("trainable/", *MADE_BY_STEPS)):
                continue
            if self.privacy is not None:
                return (
                    f"the run adds no noise to {name}, but with [privacy], only tensors with "
                    "noise may leave the site"
                )
            if self.steps.noise_std is not None and "tensors" not in self.model_fields_set:
                return (
                    f"the run adds no noise to {name}. To send this tensor anyway, name it in "
                    "may_leave of [tensors]."
                )
        return ""

    def metric_leaves(self, name: str) -> bool:
        """Returns whether this metric of a training may be sent."""
        return self.privacy is None if self.metrics is None else self.metrics.allows(name)

    def part_of(self, health: SiteHealth, plan: Plan) -> SiteHealth:
        """Returns what may be sent of a site's health in this run."""
        kept = [name for name in HEALTH_COUNTS if not self.metric_leaves(name)]
        kept += ["rows"] if (health.rows or 0) < self.min_count else []
        kept += [] if self.shares_results(plan) else HEALTH_VERDICTS
        return health.model_copy(update=dict.fromkeys(kept))

    def objection_to_count(self, patients: int) -> str:
        """Returns the reason why no update from so many patients may be sent, or ""."""
        if patients >= self.min_count:
            return ""
        return (
            f"the policy lets an update leave only if it comes from {self.min_count} or more "
            f"patients, and this one counts {patients}. Train on more patients, or lower min_count "
            "in [statistics]"
        )

    def shares_results(self, plan: Plan) -> bool:
        """Returns whether metrics of held-out examples are meant to be sent in this run."""
        return self.evaluation is not None

    def shares_first_weights(self, plan: Plan) -> bool:
        """Returns False, because first weights can depend on the data, and pass no check."""
        return False

    def objection_to_evaluation(self, patients: int) -> str:
        """Returns the reason why no metrics of so many held-out patients may be sent, or ""."""
        if self.evaluation is None:
            return "the policy has no [evaluation]"
        if patients >= self.min_held_out:
            return ""
        found = f"has only {patients}" if patients else "does not say how many it has in test()"
        return (
            f"the policy shares metrics only of {self.min_held_out} or more held-out "
            f"patients (min_examples), and the task {found}"
        )

    def objection_to_bins(self, bins: AucBins) -> str:
        """Returns the reason why these bins of held-out scores must not be sent, or ""."""
        allowed = self.evaluation
        if allowed is None or allowed.min_per_auc_bin is None:
            return "the policy's [evaluation] has no min_per_auc_bin"
        if not allowed.allows("auc"):
            return "may_leave of [evaluation] does not name auc"
        if bins.smallest < allowed.min_per_auc_bin:
            return (
                f"one outcome has only {bins.smallest} held-out examples, but min_per_auc_bin of "
                f"[evaluation] is {allowed.min_per_auc_bin}"
            )
        if bins.largest_number > self.numbers.largest:
            return "the scores are beyond largest of [numbers]"
        return ""

    def cost_of(self, plan: Plan) -> float:
        """Returns how much privacy one update with this plan costs (rho), or 0 if the policy has
        no [privacy].
        """
        found = _clip_before_noise(plan)
        return 0.0 if self.privacy is None or found is None else (2 * found[0] / found[1]) ** 2 / 2

    def epsilon_of(self, rho: float) -> float:
        """Returns the epsilon of several updates, given the sum of their costs (rho)."""
        if self.privacy is None:
            return 0.0
        return rho + 2 * math.sqrt(rho * math.log(1 / self.privacy.delta))


class OpenPolicy(SitePolicy):
    """The policy of a site without a policy file, which runs only its own task. This policy allows
    every run, but it may require a certain helper.
    """

    code: Code = Code(sandbox=False)
    numbers: MetricLimits = MetricLimits(digits=17, largest=MAX_METRIC, per_message=MAX_METRICS)

    @property
    def min_count(self) -> int:
        """0, because such a site has no file in which it could lower the limit."""
        return 0

    @property
    def trusts_centre(self) -> bool:
        """True, because such a site belongs to the people who run the centre."""
        return True

    def objection_to_request(self, subject: str, plan: Plan) -> str:
        """Such a site gives only statistics, and none in a run that hides its data."""
        from fluffle.schemas.study.requests import STATISTICS

        if subject != STATISTICS:
            return "a site without a policy answers only requests for statistics"
        return "the run hides the site's data" if _hides_data(plan) else ""

    def objection_to(self, plan: Plan) -> str:
        """Returns "", because this policy allows every plan."""
        return ""

    def shares_results(self, plan: Plan) -> bool:
        """Exact results would show a part of what the plan's noise or masks hide."""
        return self.evaluation is not None and not _hides_data(plan)

    def shares_first_weights(self, plan: Plan) -> bool:
        """Returns whether the site may make version 0."""
        return not _hides_data(plan)


def _hides_data(plan: Plan) -> bool:
    return bool(plan.dp_sgd or plan.why_states_stay)


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, one) for one in patterns)


def _on_all_values(plan: Plan) -> Iterator[UpdateStep]:
    """Returns the steps before top_k and random_k. Later steps change only the chosen values, and
    the choice itself reveals something about the other values.
    """
    return takewhile(lambda step: not isinstance(step, Sparsify), plan.update or ())


def _clip_before_noise(plan: Plan) -> tuple[float, float] | None:
    """Returns the norm of the last clipping before the noise, and the noise's standard deviation.
    Returns None if updates get no noise, or if they are not clipped before the noise.
    """
    norm = None
    for step in _on_all_values(plan):
        if isinstance(step, Clip):
            norm = step.norm
        elif isinstance(step, Noise) and norm is not None:
            return norm, step.std
    return None
