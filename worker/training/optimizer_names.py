"""Looks up the optimizer and the parameters that ``[training]`` names, in Keras or PyTorch."""

import inspect
from collections.abc import Collection
from typing import Any

from fluffle.base.errors import closest_name
from fluffle.schemas import UserError

#: Base classes and wrappers, and one that computes the loss itself.
_UNUSABLE = ("Optimizer", "LossScaleOptimizer", "MultiOptimizer", "LBFGS")


def optimizer_class(name: str, module: Any, title: str) -> Any:
    """Returns the module's optimizer with this name, in any letter case."""
    known = {
        kind.__name__: kind
        for kind in vars(module).values()
        if inspect.isclass(kind) and issubclass(kind, module.Optimizer)
        if kind.__name__ not in _UNUSABLE
    }
    for spelled, kind in known.items():
        if spelled.lower() == name.lower():
            return kind
    meant = f". Did you mean {near}?" if (near := closest_name(name, known)) else ""
    raise UserError(
        f"training.optimizer = {name!r} must be sgd, adam, or another optimizer of {title}: "
        f"{', '.join(sorted(known))}{meant}"
    )


def check_parameters(given: Collection[str], taken: Collection[str], optimizer: str) -> None:
    """Raises: UserError if the optimizer does not take one of the given parameters."""
    for name in given:
        if name not in taken:
            meant = f"did you mean {near}? " if (near := closest_name(name, taken)) else ""
            raise UserError(
                f"training.optimizer_parameters.{name}: {meant}{optimizer} takes "
                f"{', '.join(taken)}, and no_decay"
            )
