"""Central differential privacy for clients. McMahan, Ramage, Talwar, Zhang: Learning Differentially
Private Recurrent Language Models, arXiv 1710.06963, Algorithm 1 with flat clipping::

    Delta_k <- Delta_k min(1, C / |Delta_k|_2)
    sum_t <- sum_k Delta_k + (noise of version t)

The wrapped strategy must add up updates with weights of at most 1. So no update changes the sum by
more than C. The division by the number of updates needs no noise, because this number does not
depend on the data. ``fluffle.aggregator.ledger.facts.epsilon`` computes the resulting epsilon.

The noise of version t is z C y_t, where z is the noise multiplier. A matrix S relates the noise of
different versions. (``fluffle.aggregator.mechanisms`` calls this matrix C.) s is the first column
of S, and z_t ~ N(0, I)::

    y_t = (z_t - sum_{i=1}^{b-1} s_i y_{t-i}) / s_0

The last b - 1 values of y_t are kept as ``server/noise_<i>/<tensor>``. The sum is rounded to 2^-20
of the noise, because the last bits of the sum would reveal something about the updates (Mironov
2012). Everything except the random z_t is a function of the state. If the run has a secret, only
the secret's owner can predict the z_t. Without a secret, nobody can predict them.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fluffle.aggregator.mechanisms.noise import NoiseSource
from fluffle.aggregator.strategies.arithmetic.adaptive_clipping import AdaptiveNorm
from fluffle.aggregator.strategies.arithmetic.clipping import (
    clip_by_global_norm,
    clip_per_tensor,
    global_norm,
)
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Wrapper,
    buffered,
    count,
    is_exact,
    refuse_without_noise,
)
from fluffle.aggregator.strategies.arithmetic.summation import Sum, blocks
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.schemas.tensors import FROZEN, Array

_STEPS = "server/private/steps"
_NOISE = "server/noise"
_NORM = "server/private/norm"
_SUM = "buffer/sum/"
#: ``buffer/bits``: sum_i (b_i - 1/2).
_BITS = "bits"
#: Noisy sums are rounded to this multiple of their noise.
GRID = 2.0**-20


@dataclass(frozen=True, slots=True)
class Private(Wrapper):
    """Wraps a strategy: clips updates and adds noise to their sums."""

    #: The clipping norm (C).
    clip_norm: float
    #: The noise multiplier (z).
    noise_multiplier: float
    #: The source of z_t.
    noise: NoiseSource
    #: The first column of S. Its norm is 1.
    column: tuple[float, ...] = (1.0,)
    #: Whether each tensor is clipped separately.
    by_tensor: bool = False
    #: How C changes between versions. None if C never changes.
    adaptive: AdaptiveNorm | None = None
    #: If the number of updates is secret, sums are divided by this expected number. None: the
    #: number is not secret.
    expected: float | None = None

    def init(self, weights: Tensors) -> State:
        """Returns the first state of the wrapped strategy. Raises: UserError if some values would
        be averaged without noise.
        """
        refuse_without_noise(weights, "[privacy]")
        norm = {} if self.adaptive is None else {_NORM: np.array(self.clip_norm)}
        return {**self.inner.init(weights), **norm, _STEPS: np.array(0)}

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Shorten the update to the length C, and add it to the buffer: Delta min(1, C /
        |Delta|).
        """
        deltas = {k: a for k, a in update.tensors.items() if k != FROZEN}
        norm = self._norm(state)
        if self.by_tensor:
            clipped = clip_per_tensor(deltas, norm)
        else:
            length = global_norm(deltas)
            clipped = clip_by_global_norm(deltas, norm, length)
            if self.adaptive is not None:
                count(state, _BITS, 0.5 if length <= norm else -0.5)
        update = update.model_copy(update={"tensors": {**update.tensors, **clipped}})
        return self.inner.accept(state, update, staleness)

    def step(self, state: State) -> State:
        """Add noise to the buffer's sums, then let the wrapped strategy make the next version."""
        number = int(state[_STEPS])
        blurred = self._complete(state)
        kept = State()
        z = self.noise_multiplier
        if self.adaptive is not None:  # the clipping bits also reveal something about the data
            z = self.adaptive.noise_of_sums(z)
        std = z * self._norm(state)
        for name, array in list(blurred.items()):
            if name.startswith(_SUM):
                tensor = name.removeprefix(_SUM)
                names = [f"{_NOISE}_{lag}/{tensor}" for lag in range(1, len(self.column))]
                earlier = [state[name] for name in names if name in state]
                noise = self._noise(earlier, number, tensor, array.shape)
                blurred[name] = self._add_noise(np.array(array, np.float64), noise, std)
                # The newest noise has the number 1. The oldest is no longer needed.
                kept |= zip(names, [noise, *earlier], strict=False)
        if self.adaptive is not None:
            kept[_NORM] = self._next_norm(self.adaptive, blurred, number)
        return {**self.inner.step(blurred), **kept, _STEPS: np.array(number + 1)}

    def _norm(self, state: State) -> float:
        """Returns C, the clipping norm of the open buffer."""
        return self.clip_norm if self.adaptive is None else float(state[_NORM])

    def _next_norm(self, adaptive: AdaptiveNorm, state: State, number: int) -> Array:
        bits = buffered(state, _BITS) if f"buffer/{_BITS}" in state else 0.0
        (drawn,) = self.noise(number, _BITS, 0, 1)
        updates = buffered(state, "updates")
        return np.array(adaptive.next_norm(self._norm(state), bits, updates, float(drawn)))

    def _complete(self, state: State) -> State:
        """Returns the state. If the real number of updates is secret, the state gets the expected
        number.
        """
        if self.expected is None:
            return dict(state)
        sums = {
            _SUM + key: np.zeros(model.shape)
            for key, model in model_of(state).items()
            if not is_exact(key, model)
        }
        count = np.array(self.expected)
        return {**sums, **state, "buffer/updates": count, "buffer/weight": count}

    def _noise(
        self, earlier: Sequence[Array], number: int, tensor: str, shape: tuple[int, ...]
    ) -> Sum:
        """Returns y_t, the noise of this version, in units of z C. earlier: y_{t-1}, y_{t-2}, …"""
        found = np.empty(shape)
        flat = found.reshape(-1)
        for i, part in enumerate(blocks(flat.size)):
            flat[part] = self.noise(number, tensor, i, part.stop - part.start)
            for c, before in zip(self.column[1:], earlier, strict=False):
                flat[part] -= c * np.asarray(before, np.float64).reshape(-1)[part]
            flat[part] /= self.column[0]
        return found

    def _add_noise(self, total: Sum, noise: Sum, std: float) -> Sum:
        """Returns the sum plus its noise, rounded so that the lowest bits reveal nothing."""
        unit = 2.0 ** math.floor(math.log2(GRID * std))
        total += std * noise
        return np.rint(total / unit, out=total) * unit
