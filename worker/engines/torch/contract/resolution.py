"""Checks once in each process that a task has stated what its own loss or step needs."""

import math
import warnings
from contextlib import suppress
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

import torch

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.schemas.tables.columns import has_files
from fluffle.worker.engines.torch.contract.batch_weight import check_batch_weight
from fluffle.worker.engines.torch.contract.class_outputs import unstated_outputs
from fluffle.worker.engines.torch.contract.loss_arguments import problem_of
from fluffle.worker.engines.torch.contract.masked_targets import check_masks
from fluffle.worker.engines.torch.contract.probe import ROUNDING, TaskProbe
from fluffle.worker.engines.torch.data.batches import given_targets
from fluffle.worker.engines.torch.step.forward_and_loss import LossInputs, TaskContract
from fluffle.worker.engines.torch.tensors import describe_value
from fluffle.worker.tasks.torch.task import Measure, TorchInternals


@dataclass
class _Checked:
    """The results of one task's checks."""

    #: By part, mode and batch size.
    resolved: dict[tuple[str, bool, int], TaskContract] = field(default_factory=dict)
    #: By function and kind of arguments: why the plain arguments do not work.
    problems: dict[object, str | None] = field(default_factory=dict)

    def check_arguments(
        self, name: str, function: Measure, plain: LossInputs, fitted: LossInputs
    ) -> None:
        """Check a function at its first call with each kind of arguments. A trial cannot know all
        kinds, because a model may squeeze a last batch, and an algorithm may make other outputs.
        """
        if all(
            a is b or describe_value(a) == describe_value(b)
            for a, b in zip(plain, fitted, strict=True)
        ):
            return
        key = name, torch.is_grad_enabled(), *(getattr(one, "ndim", type(one)) for one in plain)
        if key not in self.problems:
            self.problems[key] = None
            with temporary_seed(0), warnings.catch_warnings(action="ignore"), suppress(Exception):
                self.problems[key] = problem_of(function, plain, fitted)
        if problem := self.problems[key]:
            raise UserError(
                f"{name} {problem}. It gets {' and '.join(map(describe_value, plain))}, but needs "
                f"{' and '.join(map(describe_value, fitted))}. Convert them in the function, as in "
                "y.view_as(outputs).float()."
            )


#: By what all copies of a task share.
_checked: WeakKeyDictionary[TorchInternals, _Checked] = WeakKeyDictionary()


def resolve_task(probe: TaskProbe) -> TaskContract:
    """Returns how the probe's task is read. The first call may change the model's weights.

    Raises: UserError if a result would be wrong without a change of the task.
    """
    task, stated = probe.objective.task, probe.objective.resolved
    if has_files(task._fluffle.columns):  # so many trials with whole scans would take too long
        return stated
    checked = _checked.setdefault(task._fluffle, _Checked())
    key = probe.batches.part, probe.training, probe.size
    if key not in checked.resolved:
        stated = replace(stated, check_arguments=checked.check_arguments)
        probe = probe.under(stated)
        with torch.no_grad():
            _check_bytes(probe)
            check_batch_weight(probe)
            kind = stated.outputs_kind or unstated_outputs(probe)
            check_masks(probe, kind)
        checked.resolved[key] = replace(stated, outputs_kind=kind)
    return checked.resolved[key]


def _check_bytes(probe: TaskProbe) -> None:
    """Raises: UserError if a step's arithmetic overflows with targets in bytes."""
    objective = probe.objective
    if not objective.has_step:
        return

    def loss(dtype: torch.dtype) -> float | None:
        probe.reset(probe.training)
        with temporary_seed(probe.seed):
            batch = probe.batch()
            if given_targets(batch).dtype != torch.uint8:
                return None
            batch = batch._replace(y=given_targets(batch).to(dtype, copy=True))
            return float(objective.result(batch, len(probe.indices)).loss)

    overflows = False
    with suppress(Exception):  # the trial batch shows an error of the task
        if (plain := loss(torch.uint8)) is not None and (wide := loss(torch.int64)) is not None:
            overflows = math.isfinite(wide) and not math.isclose(plain, wide, rel_tol=10 * ROUNDING)
    if overflows:
        raise UserError("the step overflows with targets in bytes. Convert them, as in y.long().")
