"""The plan: the part of an experiment that is sent with a model."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, PrivateAttr, field_validator

from fluffle.schemas.experiment import Experiment
from fluffle.schemas.settings import EvaluationTable
from fluffle.schemas.table_base import PlanTable, Range
from fluffle.schemas.tables.algorithms import Asks, clients_keep_state, implied_algorithm
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.tables.dp_sgd import DpSgdTable
from fluffle.schemas.tables.secure_aggregation import SecurePlan, run_scale
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.schemas.tables.training import TrainingTable, WeightsTable
from fluffle.schemas.tables.update_steps import Bits, Noise, Steps, remembers
from fluffle.schemas.wire.task_headers import RunTask


class Plan(PlanTable):
    """How clients train a model: the part of an experiment that is sent with the model."""

    newer = ("averaged_updates", "dp_sgd", "endless", "hold", "scheduled_rate")

    seed: int = Field(ge=0, lt=2**32)
    sends: Literal["delta", "weights"]
    task: TaskTable
    partition: PartitionTable
    training: TrainingTable
    evaluation: EvaluationTable
    pause_s: Range = (0.0, 0.0)
    devices: DevicesTable | None = None
    #: The allow-list of sites, separated by spaces. The list is text, because lists in messages
    #: must be short.
    residents: Annotated[str, Field(max_length=33_000)] | None = None
    #: Whether each site must connect as the broker's user that has the site's name.
    identity: Literal["broker"] | None = None
    #: The client algorithm that comes with the strategy.
    asks: Asks | None = None
    #: Steps that clients apply to an update before they send it.
    update: Steps | None = None
    #: ``transfer.bits``: see ``schemas.weights.rounded_model``.
    bits: Bits | None = None
    #: Which weights are sent.
    weights: WeightsTable | None = None
    #: If the newest version is more than this many versions ahead of a training's base version, the
    #: training stops.
    stops_beyond: int | None = Field(None, ge=0, le=2**53)
    #: DP-SGD, always with the number of trainings.
    dp_sgd: DpSgdTable | None = None
    #: For DP-SGD's automatic rate: how many clients' updates are averaged in a step of the model.
    averaged_updates: int | None = Field(None, ge=1, le=2**53)
    #: How updates are masked.
    secure: SecurePlan | None = None
    #: Whether the strategy sends extras, or gives turns their own weights or work.
    extras: Literal[True] | None = None
    #: Whether the run has no last version.
    endless: Literal[True] | None = None
    #: Whether sites must use this version, and need not train it.
    hold: Literal[True] | None = None
    #: Has no effect. The models in stored checkpoints and on a broker may have it.
    scheduled_rate: Literal[True] | None = None

    _code: Path | None = PrivateAttr(None)
    _data: Path | None = PrivateAttr(None)
    _run: RunTask | None = PrivateAttr(None)
    _task_seed: int | None = PrivateAttr(None)
    _deals_patients: bool = PrivateAttr(False)

    @property
    def is_endless(self) -> bool:
        """Whether the run has no last version."""
        return bool(self.endless)

    @property
    def task_seed(self) -> int:
        """The task's ``self.seed``: the run's seed, unless a site has chosen its own."""
        return self.seed if self._task_seed is None else self._task_seed

    def with_task_seed(self, seed: int | None) -> Plan:
        """Returns this plan with another ``task_seed``, which is never sent."""
        plan = self.model_copy()
        plan._task_seed = seed
        return plan

    @property
    def deals_patients(self) -> bool:
        """Whether the partition gives whole patients to the simulated clients."""
        return bool(self.task.clients and (self.dp_sgd or self._deals_patients))

    def without_dp_sgd(self) -> Plan:
        """Returns this plan without DP-SGD, but with the same examples for each client."""
        plan = self.model_copy(
            update={"dp_sgd": None, "training": self.training.without_auto_rate()}
        )
        if self.deals_patients:
            plan._deals_patients = True
        return plan

    @field_validator("dp_sgd")
    @classmethod
    def _has_trainings(cls, table: DpSgdTable | None) -> DpSgdTable | None:
        if table is not None and table.trainings is None:
            raise ValueError("the number of trainings is missing")
        return table

    @property
    def run(self) -> RunTask | None:
        """The run of a plan that was received in a message; None for other plans.

        Plans of two runs are never equal, so nothing that was read for one run serves the next.
        """
        return self._run

    def in_run(self, run: RunTask) -> Plan:
        """Returns this plan as the plan of this run."""
        plan = self.model_copy()
        plan._run = run
        return plan

    @property
    def code(self) -> Path | None:
        """The folder with the experiment's Python files on this machine. The path is never sent.

        None if the plan was received in a message: then the environment variable ``FLUFFLE_TASK``
        names the folder.
        """
        return self._code

    @property
    def data(self) -> Path | None:
        """The place of the task's data on this machine, if it is known. The path is never sent."""
        return self._data

    @property
    def keeps_state(self) -> bool:
        """Whether clients keep a state from one training to the next."""
        own = clients_keep_state(None, self.training.algorithm, self.training.keep_state)
        personal = self.weights is not None and self.weights.keep is not None
        return own or personal or self.keeps_with_server or self.training.optimizer_state == "keep"

    @property
    def keeps_with_server(self) -> bool:
        """Whether the aggregator decides from which state a client continues. This is necessary if
        clients' states must match the updates that were counted.
        """
        return clients_keep_state(self.asks, None, None) or remembers(self.update or ())

    @property
    def why_states_stay(self) -> str:
        """Why the clients' states must not reach the aggregator; "" if they may."""
        if self.secure is not None:
            return "they would show the aggregator what [secure_aggregation] hides"
        if any(isinstance(step, Noise) for step in self.update or ()):
            return "they would show the aggregator what the noise of [[update]] hides"
        return ""

    @property
    def sends_variates(self) -> bool:
        """Whether updates have the change of SCAFFOLD's control variate, as ``control/…``."""
        return self.asks in ("control-variate-I", "control-variate-II")

    @classmethod
    def of(
        cls,
        experiment: Experiment,
        sends: Literal["delta", "weights"],
        asks: Asks | None = None,
        helper_key: str | None = None,
        code: Path | None = None,
        data: Path | None = None,
        *,
        extras: bool = False,
    ) -> Plan:
        """Returns the plan of an experiment; ``sends``: whether the strategy needs deltas or
        weights.

        helper_key: the public key of the run's own helper, if it has one.
        code: the folder of the experiment's files. data: the place of the task's data.
        """
        asks = implied_algorithm(asks, experiment.training)
        plan = cls(
            seed=experiment.experiment.seed,
            sends=sends,
            task=experiment.task,
            partition=experiment.partition,
            training=experiment.training,
            evaluation=experiment.evaluation,
            pause_s=experiment.participation.pause_s,
            devices=experiment.devices,
            residents=" ".join(experiment.residents) or None,
            identity="broker" if experiment.identity == "broker" else None,
            asks=asks,
            extras=extras or None,
            endless=experiment.experiment.is_endless or None,
            hold=experiment.experiment.hold or None,
            update=experiment.update_steps or None,
            bits=experiment.bits,
            weights=experiment.weights,
            stops_beyond=experiment.stops_beyond,
            dp_sgd=experiment.planned_dp_sgd,
            averaged_updates=_averaged_updates(experiment),
            secure=secure_plan(experiment, helper_key),
        )
        plan._code = code
        plan._data = data
        return plan

    def admits(self, client: str) -> bool:
        """Returns whether this site may take part."""
        return client in (self.residents or "").split()


def _averaged_updates(experiment: Experiment) -> int | None:
    if experiment.training.learning_rate != "auto":
        return None
    is_by_round = experiment.aggregation.strategy in ("balanced", "paced")
    return max(1, experiment.in_flight if is_by_round else experiment.quorum)


def secure_plan(experiment: Experiment, own_key: str | None) -> SecurePlan | None:
    """Returns the part of the plan that tells clients how to mask their updates.

    own_key: the public key of the run's own helper, if it has one.
    """
    table = experiment.secure_aggregation
    key = None if table is None else table.helper_key or own_key
    if table is None or key is None:
        return None
    return SecurePlan(
        helper_key=key,
        min_clients=table.min_clients,
        max_weight=table.max_weight,
        max_value=table.max_value,
        scale=run_scale(table, experiment.largest_sum),
        signed=True if table.signing_keys else None,
    )
