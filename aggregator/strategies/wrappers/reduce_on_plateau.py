"""Plateau: the server's steps become shorter when evaluations no longer improve. Keras's
``ReduceLROnPlateau`` works in the same way for a single learner::

    x <- x + f (step(x) - x)
    f <- f * factor, after ``patience`` evaluations in a row that are no better than the best before

Plateau can wrap any strategy. The factor f scales the strategy's server learning rate.
An evaluation is better if the metric of ``experiment.best_by`` is, or the loss. An accuracy alone
often stays the same while the model learns, and each shorter step would make that more likely.

An evaluation affects the next version that is made. The ledger records the number of this version.
Values that are not trained (batch-norm statistics), integers and booleans come from the wrapped
strategy.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from fluffle.aggregator.strategies.arithmetic.state_operations import Wrapper, is_non_trainable
from fluffle.aggregator.strategies.arithmetic.summation import cast_like
from fluffle.aggregator.strategies.base import State, model_of, with_evaluations
from fluffle.aggregator.strategies.evaluation_score import score_of
from fluffle.schemas import ClientUpdate, Tensors

#: An array with f, the best score, the number of evaluations since the last improvement or change
#: of f, whether there was any evaluation (0 or 1), and the best score of the loss. A run from
#: before 0.11.0 lacks the last number, and goes on without it, so that it can be replayed.
_STATE = "server/plateau"
_LOWEST = np.finfo(np.float64).min


@dataclass(frozen=True, slots=True)
class Plateau(Wrapper):
    """Wraps a strategy and shortens its steps when evaluations stop improving."""

    patience: int
    factor: float
    best_by: str | None = None

    def init(self, weights: Tensors) -> State:
        """Returns the first state of the wrapped strategy. The factor f, by which steps are
        multiplied, is 1.
        """
        return {**self.inner.init(weights), _STATE: np.array([1.0, 0.0, 0.0, 0.0, _LOWEST])}

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add an update to the buffer, as the wrapped strategy does."""
        return self.inner.accept(state, update, staleness)

    def on_evaluation(self, state: State, version: int, metrics: Mapping[str, float]) -> State:
        """After ``patience`` evaluations without improvement, multiply f by ``factor``. So the
        server's steps become shorter.
        """
        kept = state[_STATE]
        state = {**with_evaluations(self.inner, state, [(version, metrics)]), _STATE: kept}
        f, best, waited, seen, *of_loss = kept
        score = score_of(metrics, self.best_by)
        if score is None:
            return state
        waited += 1
        if not seen or score > best:
            best, waited = score, 0.0
        if of_loss and (by_loss := score_of(metrics, "loss")) is not None and by_loss > of_loss[0]:
            of_loss, waited = [by_loss], 0.0
        if waited >= self.patience:
            f = f * self.factor
            waited = 0.0
        return {**state, _STATE: np.array([f, best, waited, 1.0, *of_loss])}

    def step(self, state: State) -> State:
        """Make the next version: x <- x + f (step(x) - x)"""
        before = model_of(state)
        kept = state[_STATE]
        f = float(kept[0])
        if f != 1.0:  # a user's step may change the model in place
            before = {key: x.copy() for key, x in before.items()}
        following = {**self.inner.step(state), _STATE: kept}
        for key, x in before.items():
            if f != 1.0 and not is_non_trainable(key):
                w = np.asarray(x, np.float64)
                moved = np.asarray(following[f"model/{key}"], np.float64) - w
                following[f"model/{key}"] = cast_like(w + f * moved, x)
        return following
