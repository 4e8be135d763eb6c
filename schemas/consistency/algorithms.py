"""Checks that ``training.algorithm`` fits the rest of the experiment."""

from pydantic import ValidationError

from fluffle.plugins.registry import ALGORITHM, TASK
from fluffle.plugins.user_code import is_custom
from fluffle.schemas.settings import Settings
from fluffle.schemas.table_base import NoEffect
from fluffle.schemas.tables.aggregation import CustomParameters
from fluffle.schemas.tables.algorithms import ALGORITHMS, OF_STRATEGY, FedRepParameters


def check_algorithm(experiment: Settings) -> None:
    """Check that ``training.algorithm`` fits the rest of the experiment. Raises: ValueError if the
    algorithm does not fit; NoEffect for a key that has no effect.
    """
    training = experiment.training
    task = experiment.task.name
    name = training.algorithm
    parameters = training.algorithm_parameters
    strategy = experiment.aggregation.strategy
    with_fluffle = not is_custom(task) and task not in TASK.installed()
    with_fluffle &= not isinstance(experiment.aggregation, CustomParameters)
    if training.keep_state and (name is None or name in ALGORITHMS) and with_fluffle:
        raise NoEffect(
            "training.keep_state",
            "unless the task is an ArrayTask, or the algorithm comes from a file "
            "(training.algorithm = 'FILE.py:Class')",
        )
    if name is None:
        if parameters is not None:
            raise NoEffect("training.algorithm_parameters", "without training.algorithm")
        return
    if (
        strategy in OF_STRATEGY
        and name in ALGORITHMS
        and (name, strategy) != ("fedprox", "fednova")
    ):
        raise ValueError(f"{strategy} has its own client algorithm: remove training.algorithm")
    if name not in ALGORITHMS:
        return
    try:
        ALGORITHMS[name].model_validate(parameters or {})
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(["training.algorithm_parameters", *map(str, first["loc"])])
        known = ", ".join(ALGORITHMS[name].model_fields) or "none"
        raise ValueError(f"{where}: {first['msg']} (the parameters of {name}: {known})") from None


def check_local_solver(experiment: Settings) -> None:
    """SCAFFOLD and FedNova compute with the size of a turn's steps. Raises: ValueError."""
    training = experiment.training
    strategy = experiment.aggregation.strategy
    if training.local_schedule:
        raise ValueError(
            f"{strategy} needs one learning rate for all steps of a turn: remove "
            "training.local_schedule. training.version_schedule is allowed"
        )
    if training.optimizer_state == "keep":
        raise ValueError(
            f"{strategy} needs a new optimizer in each turn: remove training.optimizer_state"
        )
    # These only change the gradients. SCAFFOLD would clip its corrections, too.
    allowed = ["weight_decay", "no_decay"]
    if strategy == "fednova":
        allowed += ["clipnorm", "global_clipnorm", "clipvalue"]
    for name in training.optimizer_parameters or {}:
        if name not in allowed:
            raise ValueError(
                f"the formula of {strategy} does not cover training.optimizer_parameters.{name}: "
                f"remove it. Allowed: {', '.join(allowed)}"
            )


def check_fedrep(experiment: Settings) -> None:
    """Checks that each training has epochs for both of FedRep's phases. Raises: ValueError."""
    training = experiment.training
    devices = experiment.devices
    if not experiment.keeps_weights:
        raise ValueError(
            "training.algorithm = 'fedrep' needs the key weights.keep, which selects the client's "
            'own layers, for example keep = ["head/*"]'
        )
    head = FedRepParameters.model_validate(training.algorithm_parameters or {}).head_epochs
    if training.epochs <= (head or 1):
        raise ValueError(
            f"fedrep: training.epochs = {training.epochs} must be larger than "
            f"training.algorithm_parameters.head_epochs ({head or 1}), because the shared layers "
            "train in the remaining epochs"
        )
    if devices and devices.effective("stragglers"):
        raise ValueError(
            "fedrep does not work with devices.stragglers. Stragglers train fewer epochs, so they "
            "might not train the shared layers. Set stragglers = 0"
        )
    for key in ("gradient_accumulation_steps", "use_ema"):
        if (training.optimizer_parameters or {}).get(key):
            raise ValueError(
                f"fedrep does not work with training.optimizer_parameters.{key}: remove it"
            )


def check_algorithm_name(name: str | None) -> None:
    """Raises: ValueError if there is no algorithm with this name."""
    if name in OF_STRATEGY:
        raise ValueError(
            f"training.algorithm = {name!r} belongs to a strategy: set aggregation.strategy = "
            f"{name!r} instead"
        )
    if name is not None:
        ALGORITHM.check_name("training.algorithm", name)
