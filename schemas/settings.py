"""The tables of the experiment file. The larger ones are in ``tables``."""

import math
from collections.abc import Iterator
from typing import Annotated, Literal, get_args

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    FiniteFloat,
    PlainSerializer,
)

from fluffle.schemas.metrics.criterion import Criterion
from fluffle.schemas.run_names import checked_name, safe_name
from fluffle.schemas.table_base import (
    Fraction,
    MayChange,
    NonNegative,
    OnlyWith,
    PlanTable,
    Positive,
    Table,
)
from fluffle.schemas.tables.aggregation import (
    DEADLINE_S,
    DEFAULT,
    ROBUST,
    WHOLE_ROUNDS,
    Aggregation,
    CustomParameters,
)
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.tables.dp_sgd import DpSgdTable
from fluffle.schemas.tables.participation import (
    LONGEST_TURN_S,
    MAX_SITES,
    ParticipationTable,
    separation_of,
)
from fluffle.schemas.tables.privacy import PrivacyTable
from fluffle.schemas.tables.secure_aggregation import SecureTable
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.schemas.tables.training import TrainingTable, WeightsTable
from fluffle.schemas.tables.update_steps import Bits, Cast, Noise, Quantise, Steps, rounding_to

#: The keys of [experiment] with which an evaluation can end a run.
BY_RESULTS = ("target_accuracy", "target_value", "patience")
#: The number of versions that "endless" stands for. No run reaches it.
ENDLESS = 2**53


def _number_of_versions(given: object) -> object:
    if isinstance(given, str) and given != "endless":
        raise ValueError('must be a whole number or "endless"')
    return ENDLESS if given in ("endless", math.inf) else given


_Versions = Annotated[
    int,
    Field(ge=1, le=ENDLESS),
    BeforeValidator(_number_of_versions),
    PlainSerializer(lambda number: "endless" if number == ENDLESS else number, when_used="json"),
]


def _checked_criterion(text: str) -> str:
    Criterion.of(text)
    return text


class ExperimentTable(Table):
    """The run's name, its seed, and when it stops."""

    #: The name of the run, as one line of up to 200 characters. Folders, queues and studies get a
    #: form of it that has only letters, digits, dots, _ and -.
    name: Annotated[str, AfterValidator(checked_name)] = "experiment"
    #: The seed of all random choices: initial weights, partition, selection and training.
    seed: int = Field(42, ge=0, lt=2**32)
    #: Stop after this many versions. "endless": a run among sites never ends. It rests while no
    #: site has new data, and forgets the details of old versions.
    versions: Annotated[_Versions, MayChange()] = 100
    #: The metric that chooses the best version, and that target_value and patience follow: "auc",
    #: or with its direction, "highest dice" or "lowest mae". The task must have this metric.
    #: Default: the accuracy, or the loss if the task has no accuracy.
    best_by: Annotated[str, Field(max_length=72), AfterValidator(_checked_criterion)] | None = None
    #: Stop when the metric of best_by reaches this value, on the validation examples.
    target_value: Annotated[FiniteFloat | None, MayChange(), OnlyWith("best_by")] = None
    #: Stop when an evaluation reaches this accuracy, on the validation examples (task.validation).
    target_accuracy: Annotated[Fraction | None, MayChange()] = None
    #: Stop after this many evaluations in a row without a better result. best_by says how results
    #: are compared. With this key, the run's model is its best version.
    patience: Annotated[int | None, MayChange()] = Field(None, ge=1)
    #: For patience, a result counts as better only if it improves the best earlier result by more
    #: than this number.
    min_delta: Annotated[NonNegative, MayChange()] = 0.0
    #: Stop after this time, in minutes.
    max_minutes: Annotated[Positive | None, MayChange()] = None
    #: Hold an endless run at its newest version. Sites without a policy then use this version, even
    #: if they find it worse than their model. Default: false.
    hold: Annotated[bool | None, MayChange()] = None

    @property
    def is_endless(self) -> bool:
        """Whether the run has no last version."""
        return self.versions == ENDLESS

    @property
    def stops_by_results(self) -> bool:
        """Whether an evaluation can end the run."""
        return any(getattr(self, key) is not None for key in BY_RESULTS)

    @property
    def safe_name(self) -> str:
        """The name for folders, ids and messages."""
        return safe_name(self.name)


class EvaluationTable(PlanTable):
    """When and how versions are evaluated."""

    newer = ("examples_at_once",)

    #: Evaluate the next published version after this many counted updates. 0: never.
    every_updates: Annotated[int, MayChange()] = Field(10, ge=0, le=2**53)
    #: When to use the test examples. end: only for the last version; earlier ones use the
    #: validation examples. always: at every evaluation. If there are no validation examples, every
    #: evaluation uses the test examples. Default: end.
    test: Annotated[Literal["end", "always"] | None, MayChange()] = None
    #: Use only this many test examples. Default: all.
    examples: int | None = Field(None, ge=1, le=2**31)
    #: For a TorchTask: the number of examples in a batch of an evaluation. Default:
    #: training.micro_batch_size or training.batch_size.
    examples_at_once: Annotated[int | None, MayChange()] = Field(None, ge=1, le=2**31)
    #: Also report how accuracy and loss differ between clients: the worst client, the worst tenth,
    #: the mean and the standard deviation. Default: false.
    by_client: bool | None = None


class TransferTable(Table):
    """How models and updates travel; see docs/sending.md."""

    #: Send models and updates with fewer bits for each weight. "auto" sends the least: a client
    #: gets only what has changed in the model, and everything is compressed. 16 and 8 are fixed
    #: sizes. The aggregator's model, its evaluations and the last version stay exact. Default: all
    #: travel exactly.
    bits: Bits | None = None
    #: Has no effect, because large models always travel in parts.
    whole_models: bool | None = None


class CostTable(Table):
    """The price of a run, for the report. The price does not affect the run."""

    #: The price of one worker for one hour.
    price_per_worker_hour: Annotated[NonNegative, MayChange()]
    #: The currency of the price.
    currency: Annotated[str, MayChange()] = Field("USD", min_length=1, max_length=8)


def _weighs_secretly(experiment: Settings) -> bool:
    """Returns whether ``admission.max_examples`` affects the weights of masked updates. If
    ``admission.max_examples`` affects the weights, it also affects epsilon.
    """
    by_examples = getattr(experiment.aggregation, "weighting", None) == "examples"
    return experiment.secure_aggregation is not None and by_examples


class AdmissionTable(Table):
    """Limits for updates. Updates above these limits are rejected; see docs/security.md."""

    #: The largest number of training examples of an update. If an update has more examples, the
    #: aggregator rejects it with the reason ``too_many_examples``.
    max_examples: Annotated[int, MayChange(unless=_weighs_secretly)] = Field(
        10_000_000, ge=1, le=2**40
    )
    #: The largest number of training examples of an update, as a multiple of the median of the
    #: updates in the last 20 versions. 0: no limit. In an endless run, it does not hold for a site
    #: that has announced new rows.
    examples_factor: Annotated[NonNegative, MayChange()] = 1000.0
    #: The largest norm of an update, as a multiple of the usual norm of comparable updates
    #: (docs/security.md). Larger updates are rejected with the reason ``too_long``. An update below
    #: a tenth of the weights' own norm always passes this check. 0: no limit.
    norm_factor: Annotated[NonNegative, MayChange()] = 100.0


class Settings(Table):
    """The tables of an experiment, and the values that follow from several of them."""

    experiment: ExperimentTable = ExperimentTable()
    task: TaskTable = TaskTable()
    partition: PartitionTable = PartitionTable()
    training: TrainingTable = TrainingTable()
    participation: ParticipationTable = ParticipationTable()
    aggregation: Aggregation = Field(default_factory=dict, validate_default=True)
    evaluation: EvaluationTable = EvaluationTable()
    #: Which of the model's weights are sent, kept by clients, or frozen.
    weights: WeightsTable | None = None
    devices: DevicesTable | None = None
    cost: CostTable | None = None
    #: Steps that clients apply to an update before they send it; see
    #: schemas/tables/update_steps.py.
    update: Steps | None = None
    transfer: TransferTable | None = None
    privacy: PrivacyTable | None = None
    dp_sgd: DpSgdTable | None = None
    secure_aggregation: SecureTable | None = None
    admission: AdmissionTable = AdmissionTable()

    @property
    def concurrency(self) -> int:
        """M: how many clients train at the same time. In cohort mode, the size of the cohort."""
        if self.participation.mode == "cohort":
            wanted = self.sampled * self.participation.over_selection
            return min(self.task.clients, math.ceil(wanted - 1e-9))
        most = self.task.clients
        is_whole = getattr(self.aggregation, "formula", 0) >= WHOLE_ROUNDS
        if self.has_grace and most and is_whole:  # the clients of a round pause together
            most = max(1, most // separation_of(self.participation))
        return min(self.participation.concurrency or most, most)

    @property
    def has_rounds(self) -> bool:
        """Whether the run has the default strategy's rounds, in which late updates count."""
        return self.aggregation.strategy == DEFAULT and self.participation.mode == "concurrent"

    @property
    def has_grace(self) -> bool:
        """Whether these rounds end after a grace period, because no key says when they end."""
        table = self.aggregation
        return self.has_rounds and table.quorum is None and table.trigger == "updates"

    @property
    def counts_equally(self) -> bool:
        """Whether the default strategy ignores sizes, because noise must hide each client."""
        adds_noise = any(isinstance(step, Noise) for step in self.update or ())
        return self.privacy is not None or (self.secure_aggregation is not None and adds_noise)

    @property
    def largest_sum(self) -> int:
        """The largest number of masked updates in a version. It stays the same as sites join."""
        if not self.has_rounds:
            return self.quorum
        return self.concurrency + (MAX_SITES if self.residents else 0)

    @property
    def simulates_devices(self) -> bool:
        """Whether the experiment delays, loses or changes turns on purpose."""
        return self.devices not in (None, DevicesTable()) or any(self.participation.pause_s)

    @property
    def has_own_speeds(self) -> bool:
        """Whether a slow turn shows a slow client. In a plain pool, it shows a slow worker."""
        return bool(self.residents) or self.simulates_devices

    @property
    def in_flight(self) -> int:
        """How many clients can train at the same time: simulated ones and sites together."""
        return self.concurrency + len(self.residents)

    @property
    def bits(self) -> Bits | None:
        """``transfer.bits``; None if models travel exactly."""
        return self.transfer.bits if self.transfer else None

    @property
    def update_steps(self) -> Steps:
        """``[[update]]``, and the rounding of ``transfer.bits`` unless updates are masked or have
        their own.
        """
        steps = self.update or ()
        is_rounded = any(isinstance(step, Cast | Quantise) for step in steps)
        if self.bits is None or is_rounded or self.secure_aggregation is not None:
            return steps
        if self.bits == "auto" and self.aggregation.strategy in ROBUST:
            # Equal steps are right only in the mean. A median would keep the errors of small
            # values, so each value needs a precision that follows its own size.
            return (*steps, rounding_to(16))
        return (*steps, rounding_to(self.bits))

    @property
    def needs_deltas(self) -> bool:
        """Whether updates are changed on their way, which works only with deltas."""
        return bool(self.update_steps or self.privacy or self.secure_aggregation)

    @property
    def keeps_weights(self) -> bool:
        """Whether clients have personal weights, which they do not send."""
        return self.weights is not None and self.weights.keep is not None

    @property
    def keeps_models(self) -> bool:
        """Whether the clients' states may contain personal models."""
        if isinstance(self.aggregation, CustomParameters) and self.training.keep_state:
            return True  # clients keep what their submodels lack
        return self.keeps_weights or self.training.algorithm not in (None, "fedprox", "moon")

    @property
    def residents(self) -> tuple[str, ...]:
        """The names of the sites that may train."""
        listed = self.participation.residents or ()
        validators = self.task.validators
        return tuple(site for site in listed if site not in validators) if validators else listed

    @property
    def validators(self) -> tuple[str, ...]:
        """The names of the sites or clients that only validate."""
        return self.task.validators or ()

    @property
    def has_letters(self) -> bool:
        """Whether the run has sites with their own users, which letters need."""
        return bool(self.residents) and self.identity == "broker"

    @property
    def has_site_rounds(self) -> bool:
        """Whether the sites train in synchronous rounds."""
        return bool(self.residents) and self.participation.mode == "cohort"

    @property
    def has_fixed_sites(self) -> bool:
        """Whether a formula of the run has the number of sites, so that none may join or leave."""
        table = self.aggregation
        uses_quorum = self.privacy or self.secure_aggregation or table.strategy in ROBUST
        quorum_follows = self.has_site_rounds and table.quorum is None
        return table.of_everybody or bool(uses_quorum and quorum_follows)

    @property
    def everybody(self) -> int:
        """The largest possible number of clients: simulated ones and sites together."""
        return self.task.clients + len(self.residents)

    @property
    def identity(self) -> Literal["broker", "none"]:
        """How the sender of a message is verified."""
        return self.participation.identity or ("broker" if self.residents else "none")

    @property
    def sampled(self) -> int:
        """The number of clients that are chosen for a cohort. The cohort may be larger than the
        quorum, so that a version does not need the updates of all clients in the cohort.
        """
        return max(1, round(self.participation.sampling_rate * self.task.clients))

    @property
    def quorum(self) -> int:
        """K: the number of updates that close the buffer."""
        if self.aggregation.quorum is not None:
            return self.aggregation.quorum
        if self.aggregation.one_by_one:
            return 1
        if self.participation.mode == "cohort":
            return len(self.residents) or self.sampled
        if self.secure_aggregation is not None and not self.has_rounds:
            # The scale of masked values depends on the quorum, and must not change as sites join.
            return min(3, self.in_flight)
        return self.aggregation.default_quorum(self.in_flight)

    @property
    def may_have_epsilon(self) -> bool:
        """Whether the run has one of the tables with which noise gives an epsilon."""
        return bool(self.privacy or self.dp_sgd or self.secure_aggregation)

    @property
    def planned_dp_sgd(self) -> DpSgdTable | None:
        """``[dp_sgd]``, with the number of trainings."""
        table = self.dp_sgd
        if table is None or table.trainings is not None:
            return table
        # A whole cohort trains, also those of its clients whose updates then come too late.
        per_version = self.in_flight if self.participation.mode == "cohort" else self.quorum
        share = math.ceil(self.experiment.versions * per_version / self.everybody)
        return table.model_copy(update={"trainings": share})

    @property
    def samples_secretly(self) -> bool:
        """Whether clients are chosen secretly and independently (Poisson sampling)."""
        return self.privacy is not None and self.privacy.sampling is not None

    @property
    def min_updates(self) -> int:
        """The smallest number of updates with which the buffer can close at its deadline."""
        if self.samples_secretly:
            return 0  # a selected client without an update counts as an update of zeros
        return max(self.min_updates_without_failed, self.aggregation.least_updates(self.quorum))

    @property
    def min_updates_without_failed(self) -> int:
        """The smallest number of updates with which the buffer can close if all missing updates
        belong to clients that have failed.
        """
        secure = self.secure_aggregation
        least = self.aggregation.least_without_failed(self.quorum)
        return max(self.aggregation.min_updates, least, secure.min_clients if secure else 0)

    @property
    def deadline_s(self) -> float:
        """The time after a version at which the buffer may close without its quorum."""
        return self.aggregation.deadline_s or DEADLINE_S

    @property
    def awaits_trainings(self) -> bool:
        """Whether the deadline waits for clients that are still at work."""
        return self.aggregation.deadline_s is None

    @property
    def longest_turn_s(self) -> float:
        """The longest deadline of a turn, in seconds. A turn without an answer is a dropout."""
        return self.participation.assignment_deadline_s or LONGEST_TURN_S

    @property
    def max_staleness(self) -> int | None:
        """The largest staleness of a counted update; None if there is no limit."""
        return self.aggregation.staleness_limit

    @property
    def stops_beyond(self) -> int | None:
        """A client stops its training as soon as the update would be staler than this limit. None:
        clients never stop early.
        """
        if not self.participation.stop_stale:
            return None
        return 0 if self.participation.mode == "cohort" else self.max_staleness

    @classmethod
    def table_types(cls) -> dict[str, type[Table]]:
        """Returns the class of each table, by name. ``[[update]]`` is a list, not a table."""
        return {
            name: kind
            for name, field in cls.model_fields.items()
            for kind in get_args(field.annotation) or (field.annotation,)
            if isinstance(kind, type) and issubclass(kind, Table)
        }

    def tables(self) -> Iterator[tuple[str, Table]]:
        """The tables that are present, by name."""
        for name in type(self).model_fields:
            if isinstance(table := getattr(self, name), Table):
                yield name, table
