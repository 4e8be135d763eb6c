"""Checks that a user's loss or metric works with the targets that a ``DataLoader`` gives."""

import copy
from typing import Any

import torch
from torch import nn

from fluffle.base.errors import describe
from fluffle.worker.engines.torch.step.forward_and_loss import LossInputs


def problem_of(function: Any, plain: LossInputs, fitted: LossInputs) -> str | None:
    """Returns why a function needs the fitted arguments. Raises: its error with these."""
    if isinstance(function, nn.Module | tuple):  # a loss or a metric's update may count its calls
        function = copy.deepcopy(function)

    def value(*arguments: Any) -> float:
        outputs, y = (one.clone() if torch.is_tensor(one) else one for one in arguments)
        result = function(outputs, y)
        if all(getattr(one, "requires_grad", False) for one in (result, outputs)):
            torch.autograd.grad(result.sum(), outputs, retain_graph=True, allow_unused=True)
        return 0.0 if result is None else float(torch.as_tensor(result).detach().float().mean())

    def differ(first: float, second: float) -> bool:
        return abs(first - second) > 1e-4 * abs(first)

    try:
        value(*plain)
    except Exception as error:
        value(*fitted)
        return f"fails with what a DataLoader gives ({describe(error, 200)})"
    zeros = torch.zeros_like(plain.y)
    is_byte = zeros.dtype == torch.uint8
    if is_byte and differ(value(plain.outputs, zeros), value(plain.outputs, zeros.long())):
        return "overflows with targets in bytes"
    if plain.y.shape == fitted.y.shape:
        return None
    # Made-up values give the same answer in each process, whichever examples it has.
    truth = torch.rand(3, plain.y[0].numel()) < 0.5
    truth[1] = ~truth[0]
    shares = 0.05 + 0.6 * truth + 0.3 * torch.rand(truth.shape)
    for scores in (shares, shares.logit()):
        pairs = zip((scores, truth, truth), (*plain, fitted.y), strict=True)
        outputs, y, column = (new.reshape(3, *old.shape[1:]).to(old) for new, old in pairs)
        now, before = value(outputs, y), value(outputs, column)
        if differ(now, before) and differ(before, value(outputs, column.roll(1, 0))):
            has_pairs = differ(now, value(outputs, y.roll(1, 0)))
            alone = (
                sum(map(value, outputs.split(1), column.split(1), strict=False))
                if has_pairs
                else before
            )
            if not (differ(before, alone) and differ(before, alone / 3)):
                return "compares each example with all others"
    return None
