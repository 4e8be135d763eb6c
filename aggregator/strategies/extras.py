"""What a strategy exchanges with clients besides the model (docs/own-method.md).

*Extras* are named arrays and numbers. A strategy defines only the methods that it needs::

    broadcast(state)            extras for all clients, sent with the model
    for_client(state, client)   an ``Order`` for one turn, or None: the client waits
    wants(model)                examples of the extras that each update must have
    evaluated_model(state)      the weights to evaluate, if clients train from others
    due_at(state)               when the next version is made, instead of quorum and deadline

These methods only read the state. So a version still depends on nothing but the calls of
``accept`` and ``step``, which a resumed run and a replay repeat.

The ledger's model is always the evaluated one. If clients train from other weights, these travel as
the group ``sent_model``. The list of methods is closed: a user must opt into a new hook.

With ``Order(weights=…)``, the virtual clock counts the download of these weights instead of the
model, whereas a worker on RabbitMQ downloads both.

A write into the state is an error. Only in ``broadcast``, it gives one warning instead, and a
resumed run or a replay does not have the change.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fluffle.aggregator.strategies.base import State, Strategy
from fluffle.base.signatures import signature_of
from fluffle.plugins.registry import TASK
from fluffle.plugins.user_code import is_custom
from fluffle.schemas import ClientUpdate, Experiment, UserError, transforms
from fluffle.schemas.tables.algorithms import ALGORITHMS
from fluffle.schemas.tables.update_steps import UpdateStep
from fluffle.schemas.tensors import Spec, spec
from fluffle.schemas.transforms.base import is_trainable
from fluffle.schemas.weights.extras import extras_in

#: The optional methods, each with its number of arguments. The list is closed: a user's class may
#: have any other name already, so a further method must be something that the user opts into.
METHODS = {"broadcast": 1, "for_client": 2, "wants": 1, "evaluated_model": 1, "due_at": 1}
#: The methods with which a strategy that has ``asks`` talks to its clients.
ASKING_METHODS = ("broadcast", "wants")


@dataclass(frozen=True)
class Order:
    """The instructions for one client's turn, which a strategy's method ``for_client`` returns.

    Attributes:
        send: Arrays and numbers for this client, with names such as ``own/rate``.
        weights: The weights from which the client trains, with the model's names. Default: the
            newest model.
        steps: The number of optimizer steps. Default: as in ``[training]``.
        epochs: The number of epochs, instead of ``steps``.
        submodel: The part of the model that the client receives and sends, as a dict by tensor
            name. Each value is a slice or a list of positions, or a tuple of these for the first
            axes. The value ``()`` means the whole tensor. With an empty dict, the turn has no
            weights. Default: the whole model.
    """

    send: Mapping[str, Any] = field(default_factory=dict)
    weights: Mapping[str, Any] | None = None
    steps: int | None = None
    epochs: int | None = None
    submodel: Mapping[str, Any] | None = None


def methods_of(strategy: object) -> list[str]:
    """Returns the names in ``METHODS`` that this strategy defines. A method that cannot take the
    arguments is the user's own helper.
    """
    return [name for name, count in METHODS.items() if _takes(getattr(strategy, name, None), count)]


def exchanges_extras(strategy: Strategy) -> bool:
    """Returns the value of ``Plan.extras``. What a strategy's ``asks`` implies does not count."""
    implied = ASKING_METHODS if hasattr(strategy, "asks") else ()
    return bool({*methods_of(strategy)} - {"due_at", *implied})


def _takes(method: Any, count: int) -> bool:
    try:
        signature_of(method).bind(*range(count))
    except TypeError:
        return False
    except ValueError:  # a compiled function may have no signature
        pass
    return True


def is_built_in(experiment: Experiment) -> bool:
    """Returns whether the experiment's strategy comes with Fluffle."""
    return type(experiment.aggregation).__module__.startswith(f"{__package__}.")


def takes_any_extras(strategy: Strategy, experiment: Experiment) -> bool:
    """Returns whether updates may have extras that the strategy has not declared. They may if a
    user's strategy receives them from a user's code.
    """
    is_open = not (is_built_in(experiment) or hasattr(strategy, "wants"))
    has_own_task = is_custom(experiment.task.name) or experiment.task.name in TASK.installed()
    return is_open and (has_own_task or experiment.training.algorithm not in (None, *ALGORITHMS))


def with_extras(
    expected: Spec, update: ClientUpdate, steps: Sequence[UpdateStep], code: Path | None = None
) -> Spec:
    """Returns ``expected`` together with the update's undeclared extras. steps: the client's
    ``[[update]]`` steps, whose own tensors are no extras.
    """
    sent = transforms.sent_spec(steps, expected, code)
    extras = spec(extras_in(update.tensors))
    return expected | {k: s for k, s in extras.items() if k not in sent and not is_trainable(k)}


def uses_time(strategy: Strategy) -> bool:
    """Returns whether the strategy's ``accept`` or ``step`` has the argument ``now``."""
    return bool(getattr(strategy, "reads_clock", False))


def step_at(strategy: Any, state: State, now: float) -> State:
    """Returns the state of the next version. now: the run's time in seconds."""
    following: State = strategy.step(state, now) if uses_time(strategy) else strategy.step(state)
    return following


def check_fits(strategy: Strategy, experiment: Experiment) -> None:
    """Raises: UserError if the experiment has a setting that one of the methods would defeat."""
    table = experiment.aggregation
    if experiment.weights and experiment.weights.receive and is_built_in(experiment):
        raise UserError(
            f"{table.strategy} never changes the weights of weights.receive. Use weights.freeze, "
            "or write a strategy that changes them (docs/own-method.md)."
        )
    methods = methods_of(strategy)
    if uses_time(strategy):
        methods.append("now")
    devices = experiment.devices
    every = (*METHODS, "now")
    no_sum = "which protects only the sum of the updates"
    replaced = "which also decides when a version is made"
    conflicts = [
        (every, experiment.privacy, f"[privacy], {no_sum}"),
        (every, experiment.secure_aggregation, f"[secure_aggregation], {no_sum}"),
        (
            every,
            table.plateau_patience,
            "aggregation.plateau_patience, which scales only the model",
        ),
        (["now", "due_at"], table.deterministic, "aggregation.deterministic, because times vary"),
        (["for_client"], experiment.residents, "participation.residents: sites have no turns"),
        (["for_client"], experiment.participation.stop_stale, "participation.stop_stale"),
        (["for_client"], devices and devices.effective("stragglers"), "devices.stragglers"),
        (["due_at"], experiment.participation.mode == "cohort", "cohorts (participation.mode)"),
        (["due_at"], table.quorum, f"aggregation.quorum, {replaced}"),
        (["due_at"], table.trigger != "updates", f"aggregation.trigger, {replaced}"),
        (["due_at"], table.min_updates > 1, f"aggregation.min_updates, {replaced}"),
        (["due_at"], table.on_deadline == "abort", f"aggregation.on_deadline, {replaced}"),
    ]
    for concerned, is_set, setting in conflicts:
        if is_set and (used := [name for name in methods if name in concerned]):
            what = "the argument now" if used[0] == "now" else f"the method {used[0]}"
            raise UserError(
                f"{table.strategy} has {what}, and so does not work with {setting}. Remove this "
                "setting, or choose another strategy."
            )
