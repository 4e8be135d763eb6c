"""Wraps a strategy for secure aggregation, so that it can add up masked updates. The strategy may
use only sums of updates, and no single update.

With whole weights w_k, scaled words y_k and masks r_k (``fluffle.schemas.secure_masks``)::

    accept:  Y <- Y + w_k y_k   mod 2^32
    unmask:  sum <- (Y - sum_k w_k r_k) / (s W),   where the helper sends sum_k w_k r_k
    step:    the strategy's own step, with this sum in place of the buffer's sum

Weights are whole numbers from 1 to W = ``max_weight``. n_k is the client's number of examples, or 1
if all updates have the same weight. n is the size of the largest client, and s(tau) is the
strategy's weight of stale updates::

    a_k = max(1, round(W n_k / n)),   w_k = max(1, round(a_k s(tau_k)))

The strategy divides by sum_k a_k / W, or by the number of updates if all updates have the same
weight. Values that are not trained (batch-norm statistics) are averaged with weights w_k.

n is ``admission.max_examples`` if clients add noise, or if this key is at most twice the size of
the largest client in earlier versions. Otherwise, n is this size.

Sums modulo 2^32 are exact, so the order of updates does not change them.

For example, with ``max_weight = 16``, the strategy's factors 1, 0.707 and 0.577 become 16, 11 and
9. With ``max_value = 1`` and a quorum of 10, values become multiples of 2^-23. An update grows by
at most 144 bytes.
"""

from dataclasses import dataclass

import numpy as np

from fluffle.aggregator.strategies.arithmetic.staleness_weights import Staleness, constant
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Wrapper,
    is_exact,
    note_stalenesses,
    refuse_without_noise,
)
from fluffle.aggregator.strategies.base import State, Strategy, model_of
from fluffle.schemas import ClientUpdate, Experiment, Tensors, UserError
from fluffle.schemas.secure_masks import (
    SEAL,
    WORDS,
    Words,
    add_words,
    from_fixed_point,
    masked_spec,
)
from fluffle.schemas.tables.aggregation import DEFAULT
from fluffle.schemas.tables.secure_aggregation import STATED_EXAMPLES, run_scale
from fluffle.schemas.tables.update_steps import Noise
from fluffle.schemas.tensors import FROZEN, Spec, without_received

_TOTAL = "buffer/masked/total"
_SEALS = "buffer/masked/seals"
_WEIGHTS = "buffer/masked/weights"
_SHARES = "buffer/masked/shares"
_CLOSED = "buffer/masked/closed"
#: The examples of the largest client in the buffer, and in all versions.
_SEEN = "buffer/masked/largest"
_LARGEST = "server/masked/largest"


def whole_share(examples: float, most_examples: float, max_weight: int) -> int:
    """Returns a_k, the whole number that stands for a client's examples."""
    return max(1, round(max_weight * examples / most_examples))


@dataclass(frozen=True, slots=True)
class Masked(Wrapper):
    """Wraps a strategy for secure aggregation. Adds up the masked updates, and uses the helper's
    answer to remove the masks from the sum.
    """

    s: Staleness
    #: The divisor of n_k; None if all updates weigh the same.
    most_examples: int | None
    max_weight: int
    scale: float
    #: Whether clients sign their updates.
    signed: bool
    #: Whether clients add noise, so that epsilon can be reported.
    noisy: bool

    @classmethod
    def around(cls, inner: Strategy, experiment: Experiment) -> Strategy:
        """Returns the strategy, wrapped for secure aggregation if the experiment has
        ``[secure_aggregation]``.
        """
        table = experiment.secure_aggregation
        aggregation = experiment.aggregation
        if table is None:
            return inner
        is_default = aggregation.strategy == DEFAULT
        weighting = "examples" if is_default and not experiment.counts_equally else "uniform"
        by_examples = getattr(aggregation, "weighting", weighting) == "examples"
        return cls(
            inner,
            getattr(aggregation, "s", constant),
            experiment.admission.max_examples if by_examples else None,
            table.max_weight,
            run_scale(experiment.secure_aggregation, experiment.largest_sum),
            bool(table.signing_keys),
            any(isinstance(step, Noise) for step in experiment.update or ()),
        )

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0. Raises: UserError for a model whose values cannot be
        summed.
        """
        sent = without_received(weights)
        exact = [key for key, array in sent.items() if is_exact(key, array) and key != FROZEN]
        if exact:
            raise UserError(
                f"[secure_aggregation] can only add floating-point numbers, but {exact[0]} of this "
                "model contains integers or booleans. Let clients keep such tensors with "
                "weights.keep. For batch norm in PyTorch, set "
                'weights.keep = ["*num_batches_tracked"].'
            )
        if self.noisy:
            refuse_without_noise(weights, "[[update]]")
        return self.inner.init(weights)

    def update_spec(self, model: Tensors) -> Spec:
        """Returns the expected names, dtypes and shapes of a masked update."""
        return masked_spec(model, self.signed)

    def weight_of(self, examples: int, staleness: int, largest: int = 0) -> tuple[int, int]:
        """Returns w_k, an update's weight in the masked sum, and a_k, the same weight without the
        factor for staleness. Both are whole numbers. largest: the largest size that is known.
        """
        share = self.max_weight
        if (most := self.most_examples) is not None:
            if not self.noisy and most > (2 * largest or STATED_EXAMPLES):
                most = max(largest, examples)
            share = whole_share(examples, most, self.max_weight)
        return max(1, round(share * self.s(staleness))), share

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: Y <- Y + w y"""
        seen = int(state.get(_SEEN, 0))
        largest = int(state.get(_LARGEST, 0))
        # Before the first version, the stated size is the better guess, if there is one.
        if largest or (self.most_examples or 0) > STATED_EXAMPLES:
            largest = max(largest, seen, update.examples)
        weight, share = self.weight_of(update.examples, staleness, largest)
        state[_SEEN] = np.array(max(seen, update.examples))
        words = np.asarray(update.tensors[WORDS], np.uint32)
        total = np.asarray(state.get(_TOTAL, np.zeros(words.shape, np.uint32)), np.uint32)
        if not total.flags.writeable:  # arrays from a checkpoint are read-only
            total = total.copy()
        add_words(total, words, weight)
        state[_TOTAL] = total
        note_stalenesses(state, [staleness])
        seal = np.asarray(update.tensors[SEAL], np.uint8)
        for key, value in ((_SEALS, seal), (_WEIGHTS, weight), (_SHARES, share)):
            row = np.array([value])
            state[key] = np.concatenate([state[key], row]) if key in state else row
        return state

    def close(self, state: State) -> State:
        """Close the buffer. After this call, the aggregator may ask the helper for the masks of the
        buffer's updates.
        """
        return {**state, _CLOSED: np.array(1)}

    def is_closed(self, state: State) -> bool:
        """Returns whether this leader or an earlier leader has closed the buffer."""
        return _CLOSED in state

    def members(self, state: State) -> list[tuple[int, bytes]]:
        """Returns the weight and the seal of every update in the buffer, in order."""
        pairs = zip(state[_WEIGHTS].tolist(), state[_SEALS], strict=True)
        return [(weight, seal.tobytes()) for weight, seal in pairs]

    def words(self, state: State) -> int:
        """Returns the number of values in the buffer's sum."""
        return state[_TOTAL].size

    def unmask(self, state: State, masks: Words) -> State:
        """Subtract the helper's sum of masks from the buffer."""
        total = np.asarray(state[_TOTAL], np.uint32) - masks
        weights, shares = (np.asarray(state[k], np.float64) for k in (_WEIGHTS, _SHARES))
        open_state = {k: a for k, a in state.items() if not k.startswith("buffer/masked/")}
        sums = from_fixed_point(total, model_of(state), self.scale * self.max_weight)
        return {
            **open_state,
            _LARGEST: np.array(max(int(state.get(key, 0)) for key in (_LARGEST, _SEEN))),
            **{f"buffer/sum/{key}": values for key, values in sums.items()},
            "buffer/weight": np.array(weights.sum() / self.max_weight),
            "buffer/updates": np.array(float(weights.size)),
            "buffer/n": np.array(shares.sum() / self.max_weight),
        }

    def step(self, state: State) -> State:
        """Let the wrapped strategy make the next version from the unmasked buffer."""
        return self.inner.step(state)
