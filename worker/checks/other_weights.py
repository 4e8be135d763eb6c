"""Refuses a training that uses trainable weights outside the model, which would never change."""

from collections.abc import Iterable

from fluffle.schemas import UserError


def check_inside(others: Iterable[str], freezing: str = "trainable = False") -> None:
    """others: the names of such weights. freezing: how the framework freezes one."""
    for name in others:
        raise UserError(
            f"the loss uses {name}, a variable that is not a weight of the copy that clients train."
            " If it comes from another model, reach it through self or the step's argument, or "
            f"pass a function that makes the model. Or make it a weight, or set {freezing}."
        )
