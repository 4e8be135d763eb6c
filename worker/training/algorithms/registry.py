"""Finds the client algorithm of a plan. The algorithm comes with Fluffle, or is in the user's own
file.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from fluffle.plugins.registry import ALGORITHM, explain_plugin_errors, source_of
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.submodel import OWN
from fluffle.schemas.tables.algorithms import ALGORITHMS, Asks
from fluffle.schemas.tables.training import ENGINE_NAMES, TrainingTable
from fluffle.worker.training.algorithms.base import Algorithm, Context
from fluffle.worker.training.algorithms.ditto import Ditto
from fluffle.worker.training.algorithms.feddyn import FedDyn
from fluffle.worker.training.algorithms.fednova import FedNova
from fluffle.worker.training.algorithms.fedprox import FedProx
from fluffle.worker.training.algorithms.fedrep import FedRep
from fluffle.worker.training.algorithms.moon import Moon
from fluffle.worker.training.algorithms.scaffold import Scaffold


class FedAvg(Algorithm):
    """Trains as usual, with the gradients of the task's loss, and without any additional term."""

    engines = ENGINE_NAMES


#: Algorithms that a strategy requests, by name.
_ASKED: dict[Asks, Callable[[Plan], Algorithm]] = {
    "control-variate-I": lambda plan: Scaffold("I"),
    "control-variate-II": lambda plan: Scaffold("II"),
    "feddyn": lambda plan: FedDyn(),
    "normaliser": lambda plan: FedNova(plan.training.proximal_mu or 0.0),
}


#: Algorithms that ``training.algorithm`` can name.
_NAMED: dict[str, Callable[..., Algorithm]] = {"moon": Moon, "ditto": Ditto, "fedrep": FedRep}


def check(table: TrainingTable, code: Path | None = None) -> bool:
    """Before a run, check a user's algorithm. Returns whether the algorithm defines ``after``. If
    it does, clients may keep a state.

    Raises: UserError if the algorithm cannot be created.
    """
    if table.algorithm is None or table.algorithm in ALGORITHMS:
        return False
    made = _custom(table.algorithm, table.algorithm_parameters or {}, code)
    return type(made).after is not Algorithm.after


def algorithm_of(plan: Plan) -> Algorithm:
    """Returns a new object of the plan's client algorithm. Raises: UserError if the algorithm
    cannot be created.
    """
    name = plan.training.algorithm
    if plan.asks is not None:
        return _ASKED[plan.asks](plan)
    if name is not None and name not in ALGORITHMS:
        return _custom(name, plan.training.algorithm_parameters or {}, plan.code)
    if name in _NAMED:
        parameters = ALGORITHMS[name].model_validate(plan.training.algorithm_parameters or {})
        return _NAMED[name](**parameters.model_dump())
    mu = plan.training.proximal_mu
    return FedProx(mu) if mu else FedAvg()


def own_model(plan: Plan, state: Tensors, sent: Tensors) -> Tensors:
    """Returns a client's own values of the weights that are ``sent``: the model that the algorithm
    keeps, or what its submodel lacks. Raises: UserError if the client has no own weights at all.
    """
    own = algorithm_of(plan).personal_model(state)
    outside = {name: state[OWN + name] for name in sent if OWN + name in state}
    if not (own or outside) and (plan.weights is None or not plan.weights.keep):
        raise UserError(
            "clients of this run do not keep their own models. Clients do so "
            "only with [weights] keep or training.algorithm = 'ditto'."
        )
    return own or sent | outside


def algorithms_code(algorithm: Algorithm) -> AbstractContextManager[None]:
    """Inside this context, an error becomes a UserError that names its place in the algorithm."""
    is_built_in = type(algorithm).__module__.startswith(f"{__package__}.")
    return (
        nullcontext() if is_built_in else explain_plugin_errors("the algorithm failed", algorithm)
    )


def algorithms_loss(
    algorithm: Algorithm, model: Any, batch: Any, context: Context
) -> tuple[Any, bool]:
    """Returns the algorithm's loss, and whether it has computed the task's loss. If it has not, the
    metrics need a forward pass of their own.
    """
    has_task_loss = False

    def loss_of(batch: Any, predicted: Any) -> Any:
        nonlocal has_task_loss
        has_task_loss = True
        return context.loss_of(batch, predicted)

    with algorithms_code(algorithm):
        loss = algorithm.loss(model, batch, replace(context, loss_of=loss_of))
    return loss, has_task_loss


def _custom(name: str, parameters: dict[str, Any], code: Path | None) -> Algorithm:
    """Returns a user's algorithm."""
    found = ALGORITHM.load(name, code)
    if not (isinstance(found, type) and issubclass(found, Algorithm)):
        raise UserError(f"{' in '.join(source_of(name))} is not a fluffle.Algorithm")
    problem = "cannot make the algorithm with [training.algorithm_parameters]"
    with explain_plugin_errors(problem, found):
        return found(**parameters)
