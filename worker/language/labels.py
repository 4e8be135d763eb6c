"""Keeps the meaning of a classifier's outputs, if the model has a head already."""

from collections.abc import Collection, Sequence
from typing import Any

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.data.declared_classes import labels_in


def align_labels(own: Sequence[str], labels: Collection[str]) -> list[str] | None:
    """Returns the model's own labels, spelled as in the data. None if the data have others."""
    spelled = {label.casefold(): label for label in labels}
    if len(spelled) < max(len(labels), 2) or not spelled.keys() <= {*map(str.casefold, own)}:
        return None
    return [spelled.get(name.casefold(), name) for name in own]


def check_head(config: Any, classes: Sequence[str], are_declared: bool, name: str) -> None:
    """Raises: UserError if the classes would give the model's outputs another meaning.

    are_declared: whether the user has listed the classes in the order of the outputs.
    """
    own = labels_in(config)
    folded = [one.casefold() for one in own]
    theirs = [one.casefold() for one in classes]
    if folded == theirs:
        return
    has = f"{name} has outputs for {printable(repr(own), 300)}"
    if ordered := align_labels(own, classes):
        raise UserError(f"{has}, in this order. Write classes={printable(repr(ordered), 300)}.")
    is_trained = any("ForSequenceClassification" in one for one in config.architectures or ())
    are_numbers = theirs == [str(number) for number in range(len(classes))]
    if (own or is_trained) and not (are_declared or are_numbers):
        has = has if own else f"{name} has a trained head without names for its outputs"
        raise UserError(
            f"{has}, and the texts have the labels {printable(repr([*classes]), 300)}. List these "
            "in classes=[…], in the order of the outputs that should mean them."
        )
