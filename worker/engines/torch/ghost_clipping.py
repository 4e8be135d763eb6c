"""Ghost clipping: clips the gradients of linear layers without making one for each patient.

Let A have a patient's inputs of a layer, and G the gradients of its outputs, with one line for each
row, token and call. The gradient of the weight is G^T A. Its squared norm is the sum of all entries
of (A A^T) * (G G^T), and the clipped sum over all patients is one product.

Fluffle watches the calls of ``linear``, and not the layers, so hooks and subclasses change nothing.
A weight that the loss also uses in another way keeps its whole gradient.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

#: The gradients of a smaller layer cost less than the further operations.
_LEAST_WEIGHTS = 2**11
#: If a patient's lines cancel out, rounding decides the norm, and could let a large gradient pass.
#: So a norm counts as at least this share of the sum of the lines' norms.
_LEAST_SHARE = 1 / 32
#: The squares of a shorter line may be rounded to zero, while the other factor is huge.
_SHORTEST = 1e-17
#: The functions with which a loss can take derivatives, which depend on the weights.
_DIFFERENTIATING = ("grad", "backward", "_make_dual")

#: For each place among the trainable weights, a tensor for each call of ``linear``.
ByCall = dict[int, list[Tensor]]


class LinearCalls(TorchFunctionMode):  # type: ignore[misc, unused-ignore]
    """In this context, ``linear`` notes its inputs, and gives these weights no gradient."""

    def __init__(self, weights: dict[int, Tensor], zeros: ByCall | None = None) -> None:
        """zeros: are added to the outputs, so that their gradients are those of the outputs."""
        super().__init__()
        self._places = {id(weight): place for place, weight in weights.items()}
        self._zeros = zeros
        self.inputs: ByCall = {place: [] for place in weights}
        self.outputs: ByCall = {place: [] for place in weights}

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self._places and getattr(func, "__name__", "") in _DIFFERENTIATING:
            raise NotImplementedError("the loss has a derivative")
        is_linear = func is torch.nn.functional.linear and len(args) > 1
        if not is_linear or (place := self._places.get(id(args[1]))) is None:
            return func(*args, **(kwargs or {}))
        x, weight, *bias = args
        output = func(x, weight.detach(), *bias, **(kwargs or {}))
        if self._zeros is not None:
            zeros = self._zeros[place][len(self.inputs[place])]
            if (zeros.shape, zeros.dtype) != (output.shape, output.dtype):
                raise ValueError("this row has another shape than the tried one")
            output = output + zeros
        self.inputs[place].append(x.detach().clone())  # the model may change it in place
        self.outputs[place].append(output)
        return output


class _Activations(TorchFunctionMode):  # type: ignore[misc, unused-ignore]
    """Counts the values that PyTorch's functions return in this context."""

    count = 0

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        results = result if isinstance(result, tuple) else [result]
        self.count += sum(one.numel() for one in results if isinstance(one, Tensor))
        return result


def find_ghosts(weights: Sequence[Tensor], loss_of_row: Callable[[], Tensor]) -> tuple[ByCall, int]:
    """Returns zeros like the outputs of each weight for which ghost clipping is exact and cheaper,
    and about how many values the row's pass computes.

    Raises: the task's errors; RuntimeError if PyTorch does not tell the precision of products.
    """
    if torch.get_float32_matmul_precision() != "highest":  # the norms would be too rough
        return {}, 0
    large = {i: w for i, w in enumerate(weights) if w.ndim == 2 and w.numel() >= _LEAST_WEIGHTS}
    with LinearCalls(large) as calls, _Activations() as activations:
        loss = loss_of_row()
    others = torch.autograd.grad(loss, weights, allow_unused=True) if loss.requires_grad else None
    ghosts = {
        place: [torch.zeros_like(one) for one in outputs]
        for place, outputs in calls.outputs.items()
        if outputs
        and (others is None or others[place] is None)
        and _is_cheaper(count_lines(outputs), *weights[place].shape)
    }
    return ghosts, activations.count


def count_lines(outputs: list[Tensor]) -> int:
    """Returns the number of lines in these outputs of a layer."""
    return sum(one.shape[:-1].numel() for one in outputs)


def _is_cheaper(lines: int, outputs: int, inputs: int) -> bool:
    """Then the lines need less memory than the gradient, and their norm fewer products."""
    return lines * (outputs + inputs) <= outputs * inputs


@dataclass(frozen=True)
class GhostGradients:
    """Some patients' gradients of one weight, as A and G with the shape (rows, lines, width)."""

    a: Tensor
    g: Tensor
    #: The number of rows of each patient.
    counts: list[int]
    #: The patient of each row.
    owners: Tensor

    @staticmethod
    def of_calls(
        inputs: list[Tensor], of_outputs: list[Tensor], counts: list[int], owners: Tensor
    ) -> GhostGradients:
        """Raises: ValueError if the weight had fewer calls than in the trial."""
        if len(inputs) != len(of_outputs):
            raise ValueError("these rows have fewer calls than the tried one")
        a, g = (
            torch.cat([one.reshape(len(one), -1, one.shape[-1]).float() for one in calls], 1)
            for calls in (inputs, of_outputs)
        )
        return GhostGradients(a, g, counts, owners)

    def norms(self) -> Tensor:
        """Returns the norm of each patient's gradient."""
        norms, start = [], 0
        for count, alike in groupby(self.counts):
            patients = len([*alike])
            rows = slice(start, start + patients * count)
            start = rows.stop
            a, g = (one[rows].reshape(patients, -1, one.shape[2]) for one in (self.a, self.g))
            norms.append(_norms(a, g))
        return torch.cat(norms)

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        """Add each patient's gradient, times its factor, to this vector."""
        a, g = self.a.flatten(0, 1), (self.g * factors[self.owners, None, None]).flatten(0, 1)
        total.view(g.shape[1], a.shape[1]).addmm_(g.T, a)

    def nan_to_num_(self) -> GhostGradients:
        """As the method of a tensor."""
        self.a.nan_to_num_()
        self.g.nan_to_num_()
        return self

    def __add__(self, other: GhostGradients | Tensor) -> Tensor:
        """Joins the micro batches of a single patient, whose lines could fill the memory."""
        return other + (self.g.flatten(0, 1).T @ self.a.flatten(0, 1)).view(1, -1)

    __radd__ = __add__


def _norms(a: Tensor, g: Tensor) -> Tensor:
    """a, g: with the shape (patients, lines, width)."""
    of_a, of_g = a.norm(dim=2), g.norm(dim=2)
    if a.shape[1] == 1:
        squares = (of_a * of_g).square().sum(1)
    elif _is_cheaper(a.shape[1], g.shape[2], a.shape[2]):
        squares = ((a @ a.mT) * (g @ g.mT)).sum((1, 2))
    else:
        squares = (g.mT @ a).square().sum((1, 2))
    least = _LEAST_SHARE * (of_a * of_g).sum(1)
    return torch.maximum(squares.clamp(min=0).sqrt(), least) + _SHORTEST * (of_a + of_g).sum(1)
