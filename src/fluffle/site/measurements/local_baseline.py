"""Compares the federated model with one that the site has trained alone, on its held-out examples.

The interval of a difference comes from a jackknife: both models are measured again without each of
``GROUPS`` random groups of the patients. This works for every metric, also for a user's own.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from fluffle.base.errors import printable
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.criterion import RISES
from fluffle.site.measurements.contribution import format_metric
from fluffle.site.measurements.held_out_metrics import patients_of
from fluffle.site.training_process.process import Interrupted
from fluffle.site.training_process.protocol import RowMarks
from fluffle.worker.metrics.standard_errors import jackknife_error, jackknife_samples
from fluffle.worker.training.interface import LocalTrainer, Scope

GROUPS = 20
#: The 97.5th percentile of Student's t with GROUPS - 1 degrees of freedom.
_T = 2.093


class Candidate(NamedTuple):
    """A model, with what the site keeps for it."""

    weights: Tensors
    scope: Scope


@dataclass(frozen=True)
class MetricDifference:
    """One metric of both models."""

    federated: float
    alone: float
    #: The 95 % interval of federated minus alone; None if it cannot be computed.
    interval: tuple[float, float] | None


@dataclass(frozen=True)
class Comparison:
    """Both models on a site's held-out examples."""

    #: How many turns the site has trained alone.
    turns: int
    metrics: Mapping[str, MetricDifference]
    #: The reason why no metric has an interval, or "".
    why_no_interval: str

    def facts(self) -> dict[str, Any]:
        """Returns the comparison for programs."""
        return asdict(self)

    def rows(self) -> list[tuple[str, ...]]:
        """Returns the heads of a table, and a row for each metric."""
        heads = ("", "federated", "alone", "difference", "95 % interval", "")
        return [heads, *(_row(name, one) for name, one in self.metrics.items())]

    def lines(self) -> Iterator[str]:
        """Yields the comparison for people."""
        yield f"Compared with a model that this site has trained alone, in {self.turns:,} turns:"
        rows = self.rows()
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            yield "  ".join(map(str.ljust, row, widths, strict=False)).rstrip()
        if not self.metrics:
            yield "No metric is a number for both models. A training may have diverged."
        elif self.why_no_interval:
            yield f"There is no interval, because {self.why_no_interval}."


def compare_models(
    trainer: LocalTrainer,
    federated: Candidate,
    alone: Candidate,
    turns: int,
    before_measuring: Callable[[], None],
    overlap: str = "",
    marks: RowMarks | None = None,
) -> Comparison:
    """Returns both models' metrics, with the intervals of their differences. Raises: the errors of
    the trainer and of ``before_measuring``. overlap: as in ``HeldOut``. marks: name the patients.
    """
    of_federated, examples = trainer.evaluate(*federated)
    of_alone, _ = trainer.evaluate(*alone)
    patients = patients_of(marks, examples)
    count = len(np.unique(patients))
    units = "examples" if count == examples else "groups"
    why = "" if count >= GROUPS else f"it needs {GROUPS} or more {units} from test()"
    why = overlap or why
    without_groups = []
    for rest in [] if why else jackknife_samples(patients, GROUPS):
        before_measuring()
        try:
            first, second = (
                trainer.evaluate(weights, replace(scope, test_indices=rest))[0]
                for weights, scope in (federated, alone)
            )
        except Interrupted:
            raise
        except UserError as error:
            why = printable(str(error), 300).rstrip(".")
            break
        without_groups.append({name: first[name] - second[name] for name in first.keys() & second})
    metrics = {}
    for name, value in of_federated.items():
        difference = value - of_alone.get(name, math.nan)
        if math.isfinite(difference) and not name.startswith(VALIDATION):
            others = [one.get(name, math.nan) for one in without_groups]
            interval = None if why else _interval(difference, others)
            metrics[name] = MetricDifference(value, of_alone[name], interval)
    return Comparison(turns, metrics, why)


def _interval(difference: float, without_groups: list[float]) -> tuple[float, float] | None:
    """Returns None if the metric is not defined without some group."""
    if not all(map(math.isfinite, without_groups)):
        return None
    error = jackknife_error(without_groups)
    return difference - _T * error, difference + _T * error


def _row(name: str, one: MetricDifference) -> tuple[str, str, str, str, str, str]:
    def signed(value: float) -> str:
        return f"{100 * value:+.2f} points" if name == "accuracy" else f"{value:+.4f}"

    values = (
        format_metric(name, one.federated),
        format_metric(name, one.alone),
        signed(one.federated - one.alone),
    )
    if one.interval is None:
        return printable(name, 64), *values, "–", ""
    low, high = one.interval
    interval = f"{signed(low).removesuffix(' points')} to {signed(high)}"
    return printable(name, 64), *values, interval, _verdict(name, low, high)


def _verdict(name: str, low: float, high: float) -> str:
    if low <= 0 <= high:
        return "no clear difference"
    if name not in RISES:
        return "federated is higher" if low > 0 else "federated is lower"
    return "federated is better" if (low > 0) == RISES[name] else "alone is better"
