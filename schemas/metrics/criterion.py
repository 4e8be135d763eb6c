"""The metric by which versions are compared, and its direction."""

import re
from collections.abc import Mapping
from typing import NamedTuple

#: The metrics over all examples that a task can name, and whether a higher value is better.
NAMED = {
    "auc": True,
    "f1": True,
    "balanced_accuracy": True,
    "precision": True,
    "recall": True,
    "perplexity": False,
}
#: Whether a higher value is better, for all metrics whose direction is known.
RISES = {"accuracy": True, "loss": False, **NAMED}
#: The beginning of the name of a named metric's mean over sites, which is not the metric itself.
SITE_MEAN = "site_mean_"
#: Ends the name of the share of examples that have a metric, such as those with a lesion.
DEFINED = "_defined"
_ACCURACY = re.compile("(validation_|personal_|global_)*accuracy")
_DIRECTIONS = {"highest": True, "lowest": False}


class Criterion(NamedTuple):
    """A metric's name, and whether a higher value is better."""

    name: str
    rises: bool

    @classmethod
    def of(cls, text: str) -> Criterion:
        """Read the value of ``experiment.best_by``. Raises: ValueError.

        >>> Criterion.of("auc"), Criterion.of("lowest mae")
        (Criterion(name='auc', rises=True), Criterion(name='mae', rises=False))
        """
        direction, _, name = text.partition(" ")
        if direction in _DIRECTIONS and name:
            return cls(name, _DIRECTIONS[direction])
        if text in RISES:
            return cls(text, RISES[text])
        raise ValueError(
            f"say which values of {text!r} are best: write 'highest NAME' or 'lowest NAME', with "
            "the metric's name as in the task. Do not add 'val_' or 'validation_' to it. "
            f"Only these need no direction: {', '.join(RISES)}"
        )

    def value_in(self, metrics: Mapping[str, float]) -> float | None:
        """Returns the metric's value, or its mean over sites; None if it was not measured."""
        return metrics.get(self.name, metrics.get(SITE_MEAN + self.name))

    @property
    def names(self) -> tuple[str, str]:
        """The names that the metric can have in an evaluation."""
        return self.name, SITE_MEAN + self.name

    def score(self, value: float) -> float:
        """Returns a number that is larger for better values. For a score, returns the value."""
        return value if self.rises else -value


def metric_text(name: str, value: float) -> str:
    """Returns a metric's value as all displays show it. The live page does the same.

    >>> metric_text("validation_accuracy", 0.917), metric_text("loss", 0.123456)
    ('91.70%', '0.1235')
    """
    return f"{value:.2%}" if _ACCURACY.fullmatch(name) else f"{value:.4g}"


def criterion_of(best_by: str | None, metrics: Mapping[str, object]) -> Criterion:
    """Returns what decides among evaluations with these metrics: ``experiment.best_by``, or else
    the accuracy, or else the loss.
    """
    return Criterion.of(best_by or ("accuracy" if "accuracy" in metrics else "loss"))
