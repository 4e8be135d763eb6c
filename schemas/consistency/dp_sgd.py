"""Checks which other settings ``[dp_sgd]`` allows."""

from typing import Protocol

from fluffle.base.errors import UserError
from fluffle.schemas.consistency.privacy import BY_DATA
from fluffle.schemas.settings import Settings
from fluffle.schemas.table_base import NoEffect
from fluffle.schemas.tables.algorithms import OF_STRATEGY, Asks
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.tables.dp_sgd import DpSgdTable
from fluffle.schemas.tables.training import TrainingTable
from fluffle.schemas.tables.update_steps import remembers

#: A site is charged only for updates that leave, but a state also has the other trainings.
_NO_STATES = (
    "[dp_sgd] does not work with a state at sites: remove weights.keep, optimizer_state, "
    "keep_state and error_feedback"
)


class _Plan(Protocol):
    """A ``Plan``, whose module imports this one."""

    @property
    def dp_sgd(self) -> DpSgdTable | None: ...
    @property
    def training(self) -> TrainingTable: ...
    @property
    def devices(self) -> DevicesTable | None: ...
    @property
    def asks(self) -> Asks | None: ...
    @property
    def residents(self) -> str | None: ...
    @property
    def keeps_state(self) -> bool: ...


def check_dp_sgd(experiment: Settings) -> None:
    """Raises: ValueError if ``[dp_sgd]`` does not fit the rest of the experiment."""
    training = experiment.training
    is_private_sgd = experiment.dp_sgd is not None and training.optimizer.lower() == "sgd"
    if training.learning_rate == "auto" and not is_private_sgd:
        raise ValueError(
            "training.learning_rate = 'auto' works only with [dp_sgd] and the optimizer sgd: "
            "set a number"
        )
    if experiment.dp_sgd is None:
        return
    if experiment.privacy is not None:
        raise ValueError(
            "[privacy] protects each client, and [dp_sgd] each patient, but a run has only one "
            "epsilon: remove one of these tables"
        )
    is_kept = training.keep_state or training.optimizer_state == "keep" or experiment.keeps_weights
    if experiment.residents and (is_kept or remembers(experiment.update_steps)):
        raise ValueError(_NO_STATES)
    selection = experiment.participation.selection
    if selection in BY_DATA:
        raise ValueError(
            f"participation.selection = {selection!r} needs the clients' losses, which [dp_sgd] "
            "does not release: choose uniform"
        )
    if line := _refusal(experiment, experiment.aggregation.strategy in OF_STRATEGY):
        raise ValueError(line)
    if "batch_size" in training.model_fields_set:
        raise NoEffect("training.batch_size", "with [dp_sgd]: set dp_sgd.sampling_rate instead")


def check_dp_sgd_plan(plan: _Plan) -> None:
    """Raises: UserError if the plan has ``[dp_sgd]``, and something that does not fit it."""
    if plan.dp_sgd is None:
        return
    if plan.residents and plan.keeps_state:
        raise UserError(_NO_STATES)
    if line := _refusal(plan, plan.asks is not None):
        raise UserError(line)


def _refusal(settings: Settings | _Plan, strategy_has_algorithm: bool) -> str | None:
    training = settings.training
    if strategy_has_algorithm:
        why = "a strategy with its own client algorithm: remove aggregation.strategy"
    elif training.algorithm not in (None, "fedprox"):  # FedProx reads only the weights
        why = f"training.algorithm = {training.algorithm!r}: remove it, or choose fedprox"
    elif training.engine == "jax":
        why = "training.engine = 'jax': remove this key"
    elif training.optimizer.lower() == "sparseadam":
        why = "SparseAdam, because noise makes all gradients dense: choose adam"
    elif settings.devices and settings.devices.effective("stragglers"):
        why = "stragglers, because all trainings have the same steps: set devices.stragglers = 0"
    else:
        return None
    return f"[dp_sgd] does not work with {why}"
