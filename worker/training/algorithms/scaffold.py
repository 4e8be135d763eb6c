"""SCAFFOLD at the client. aggregator/strategies/methods/scaffold.py is the aggregator's half.
Karimireddy, Kale, Mohri, Reddi, Stich, Suresh: SCAFFOLD: Stochastic Controlled Averaging for
Federated Learning, arXiv 1910.06378, Algorithm 1 and equations 3 and 4::

    K times:  y <- y - eta_l (g_i(y) - c_i + c)
    c_i+ <- (I) g_i(x)   or   (II) c_i - c + (x - y) / (K eta_l)
    send (y - x, c_i+ - c_i);  c_i <- c_i+

x and c come with the global model (the group ``control``). The client keeps c_i, which is zero
before the client's first turn. g_i(x) is the gradient of the mean loss over all of the client's
examples. If c_i was lost, the client uses c instead of c_i, so its steps are not corrected. If the
client used zero, it would add its c_i to c a second time with its next message.
"""

from collections.abc import Sequence
from typing import Literal

import numpy as np

from fluffle.schemas import Tensors, group
from fluffle.schemas.tables.training import ENGINE_NAMES
from fluffle.schemas.tensors import Array, named
from fluffle.worker.training.algorithms.base import After, Algorithm, Context, Given, Turn, dense
from fluffle.worker.type_aliases import Gradient


class Scaffold(Algorithm):
    """Trains with control variates, which correct the steps of each client for the differences
    between clients' data.
    """

    engines = ENGINE_NAMES

    def __init__(self, option: Literal["I", "II"] = "II") -> None:
        """option: how the new c_i is computed. Raises: ValueError."""
        if option not in ("I", "II"):
            raise ValueError(f"option must be 'I' or 'II', not {option!r}")
        self._option = option

    def before(self, turn: Turn) -> Given:
        """Returns the correction c - c_i. Raises: ValueError if the strategy did not send
        ``control``.
        """
        c, own = _variates(turn)
        return {"correction": [np.subtract(a, b) for a, b in zip(c, own, strict=True)]}

    def gradients(self, gradients: Sequence[Gradient], context: Context) -> Sequence[Gradient]:
        """Correct the gradients: g_i(y) - c_i + c (equation 3)."""
        return [
            None if g is None else dense(g) + correction
            for g, correction in zip(gradients, context["correction"], strict=True)
        ]

    def after(self, turn: Turn, local: Tensors) -> After:
        """Returns the new control variate c_i+, which the client keeps, and its change c_i+ -
        c_i, which the client sends.
        """
        c, own = _variates(turn)
        if self._option == "I":
            following = turn.full_gradient()
        else:
            x = group("trainable", turn.base)
            y = group("trainable", local)
            length = turn.steps * turn.learning_rate
            # Steps at the rate 0 show nothing of the gradients.
            following = next_control_variate(own, c, x, y, length) if length else own
        changes = [np.subtract(a, b) for a, b in zip(following, own, strict=True)]
        return After(send=named("control", changes), keep=named("control", following))


def _variates(turn: Turn) -> tuple[list[Array], list[Array]]:
    """Returns c and c_i."""
    x = group("trainable", turn.base)
    c = group("control", turn.base)
    state = turn.state
    own = c if state is None else group("control", state) or [np.zeros_like(a) for a in c]
    if not len(x) == len(c) == len(own):
        raise ValueError("the global model does not contain SCAFFOLD's control variates")
    return c, own


def next_control_variate(
    own: Sequence[Array], c: Sequence[Array], x: Sequence[Array], y: Sequence[Array], length: float
) -> list[Array]:
    """Returns the new control variate by option II of the paper: c_i - c + (x - y) / length,
    where length is K eta_l.
    """
    following = []
    for tensors in zip(own, c, x, y, strict=True):
        a, b, start, end = (np.asarray(tensor, np.float64) for tensor in tensors)
        following.append((a - b + (start - end) / length).astype(tensors[0].dtype))
    return following
