"""Small operations on a strategy's state, and classes with the parts that several strategies share.
Because of them, each algorithm reads like its paper.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fluffle.aggregator.strategies.arithmetic.server_optimizers import ServerOptimizer, Sgd
from fluffle.aggregator.strategies.arithmetic.summation import (
    Sum,
    add_all_scaled,
    add_scaled,
    add_to_each,
    blocks,
    cast_like,
    writable,
)
from fluffle.aggregator.strategies.arithmetic.threads import map_in_threads
from fluffle.aggregator.strategies.base import State, Strategy, model_of
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.rows import sum_on_device
from fluffle.schemas.tensors import FROZEN, GIVEN, RECEIVED, Array, is_float, without_received
from fluffle.schemas.wire.field_types import is_site

_MODEL = "model/"
_SUM = "buffer/sum/"
_EXACT = "buffer/exact/"
_STALENESSES = "buffer/stalenesses"
_WHOLE_STEP = Sgd(1.0)

#: The prefixes of the arrays that ``next_version`` carries over.
LASTING = ("server/", "cache/")
#: Set during a user's ``step``. It gets the state after the formulas of ``next_version`` and the
#: next state.
ON_NEXT_VERSION: ContextVar[Callable[[State, State], None] | None] = ContextVar(
    "on_next_version", default=None
)


def with_model(weights: Tensors, optimizer: ServerOptimizer | None = None) -> State:
    """Make a strategy's first state, for ``Strategy.init``.

    Args:
        weights: The weights of version 0.
        optimizer: A server optimizer, whose initial values are stored under ``server/``. It has one
            or more numbers for each parameter, in the model's dtype but at least float32.

    Returns:
        A state with the weights under ``model/``, and an empty buffer.
    """
    state: State = {f"model/{key}": array for key, array in weights.items()}
    for slot, value in (optimizer.start() if optimizer else {}).items():
        for key, array in weights.items():
            if not is_non_trainable(key):
                dtype = np.result_type(array.dtype, np.float32)
                state[f"server/{slot}/{key}"] = np.full(array.shape, value, dtype)
    return state


def is_non_trainable(key: str) -> bool:
    """Returns whether a tensor is not trained, such as batch-norm statistics. Clients always send
    the values of such tensors, not differences.
    """
    return key.startswith("non_trainable/")


def is_exact(key: str, array: Array) -> bool:
    """Returns whether a tensor must be copied from a single update. Integers and booleans must be
    copied, because they have no mean, and because float64 cannot represent all integers.
    """
    return is_non_trainable(key) and not is_float(array)


def entry_of(client: str) -> str:
    """Returns the name under which the client's tensors are stored. The name has only characters
    that file names may have.
    """
    if not is_site(client):
        return client
    return "x" + hashlib.sha256(client.encode()).hexdigest()[:16]


def refuse_without_noise(weights: Tensors, table: str) -> None:
    """Raises: UserError if the model has weights that would be averaged without noise. table: the
    table of the experiment that adds the noise.
    """
    bare = next(
        (key for key in weights if is_non_trainable(key) and not key.startswith((FROZEN, GIVEN))),
        None,
    )
    if bare is not None:
        raise UserError(
            f"{table} adds noise only to trainable weights, but {bare} of this model would be "
            "averaged without noise. For a frozen layer: name the layer in [weights], such as "
            'freeze = ["backbone/*"], so that clients do not send the layer. For batch '
            "normalisation: use layer normalisation instead."
        )


def add_to_buffer(
    state: State, weight: float, tensors: Tensors, value_weight: float | None = None
) -> State:
    """Add an update's tensors to the weighted sums in the buffer, for ``Strategy.accept``.

    Integer and boolean tensors are not added. They come from the update with the largest weight.

    Args:
        state: The strategy's state, which is changed in place.
        weight: The factor by which the tensors are multiplied, such as the number of examples.
        tensors: The arrays to add, usually ``update.tensors``.
        value_weight: The factor for tensors that are not trained. Default: ``weight``.

    Returns:
        The state. Its entry ``buffer/weight`` is the sum of all updates' ``value_weight``, and
        ``buffer/updates`` is the number of updates.
    """
    value_weight = weight if value_weight is None else value_weight
    return add_all_to_buffer(state, [(weight, value_weight, tensors)])


def add_all_to_buffer(state: State, rows: Sequence[tuple[float, float, Tensors]]) -> State:
    """Add several updates as ``add_to_buffer`` does, in this order. Each row describes an update:
    its weight, a second weight for tensors that are not trained, and its tensors. One call for
    several updates is faster than several calls.
    """
    model = without_received(model_of(state))
    exact = [key for key, array in model.items() if is_exact(key, array)]
    of_trained = [(weight, tensors) for weight, _, tensors in rows]
    of_values = [(weight, tensors) for _, weight, tensors in rows]
    summed = sum_on_device(of_trained, sums_of(state))
    sums = []
    for key in model:
        if key in summed:
            state[_SUM + key] = summed[key]
        elif key not in exact:
            weighed = of_values if is_non_trainable(key) else of_trained
            terms = [(weight, tensors[key]) for weight, tensors in weighed]
            sums.append((_open_sum(state, _SUM + key, terms[0][1]), terms))
    add_to_each(sums)
    for _, weight, tensors in rows:
        if exact:
            _take_exact(state, weight, {key: tensors[key] for key in exact})
        count(state, "weight", weight)
    count(state, "updates", len(rows))
    return state


def _take_exact(state: State, weight: float, tensors: Tensors) -> None:
    """Keep these values if their weight is the largest so far. If the stored values have the same
    weight, keep the larger of both.
    """
    heaviest = buffered(state, "heaviest") if "buffer/heaviest" in state else 0.0
    for key, values in tensors.items():
        stored = state.get(_EXACT + key)
        larger = stored is None or values.reshape(-1).tolist() > stored.reshape(-1).tolist()
        if weight > heaviest or (weight == heaviest and larger):
            state[_EXACT + key] = values.copy()  # a view would keep the whole message in memory
    state["buffer/heaviest"] = np.array(max(weight, heaviest))


def add_rows(state: State, name: str, rows: Sequence[tuple[float, Array]]) -> None:
    """Add arrays, each multiplied by its weight, to the buffer's sum with this name, in place. The
    first array defines the sum's shape.
    """
    add_all_scaled(_open_sum(state, name, rows[0][1]), rows)


def _open_sum(state: State, name: str, like: Array) -> Sum:
    stored = state.get(name)
    total = state[name] = np.zeros(like.shape) if stored is None else writable(stored)
    return total


def mix_into_buffer(state: State, alpha: float, tensors: Tensors) -> State:
    """Mix the tensors into the buffer in place: buffer <- (1 - alpha) buffer + alpha tensors. If
    the buffer is empty, it first becomes a copy of the model.

    Integer and boolean tensors come from the newest update.
    """
    for key, model in without_received(model_of(state)).items():
        if is_exact(key, model):
            state[_EXACT + key] = tensors[key].copy()
            continue
        stored = state.get(_SUM + key)
        total = np.array(model, np.float64, order="C") if stored is None else writable(stored)
        total *= 1.0 - alpha
        add_scaled(total, alpha, tensors[key])
        state[_SUM + key] = total
    count(state, "updates", 1)
    return state


def count(state: State, name: str, value: float) -> None:
    """Add ``value`` to the buffer's number with this name, ``buffer/<name>``."""
    before = state.get(f"buffer/{name}")
    state[f"buffer/{name}"] = np.array(value + (0.0 if before is None else before.item()))


def note_stalenesses(state: State, stalenesses: Sequence[int]) -> None:
    """Add the stalenesses of updates to the buffer's list of them."""
    state[_STALENESSES] = np.append(state.get(_STALENESSES, np.zeros(0, np.int64)), stalenesses)


def stalenesses_of(state: State) -> list[int]:
    """Returns what ``note_stalenesses`` has added to the open buffer."""
    return state[_STALENESSES].tolist() if _STALENESSES in state else []


def buffered(state: State, name: str) -> float:
    """Read a number from the buffer.

    Args:
        state: The strategy's state.
        name: The entry's name without ``buffer/``, such as "weight" or "updates".

    Returns:
        The entry as a float.
    """
    return float(state[f"buffer/{name}"].item())


def sums_of(state: State) -> Tensors:
    """For each tensor, returns the sum of all updates in the buffer."""
    return {key.removeprefix(_SUM): a for key, a in state.items() if key.startswith(_SUM)}


def sum_of(state: State, key: str, part: slice) -> Sum:
    """For one tensor, returns a slice of the sum of all updates in the buffer, as a flat array."""
    return np.asarray(state[_SUM + key], np.float64).reshape(-1)[part]


def mean_of(state: State, w: Sum, total: Sum) -> Sum:
    """Compute the weighted mean of one tensor in the buffer, in a formula of ``next_version``.

    Args:
        state: The strategy's state.
        w: The tensor's values in the current version.
        total: The tensor's weighted sum in the buffer.

    Returns:
        ``total`` divided by the sum of the updates' weights, or ``w`` if that sum is 0.
    """
    weight = buffered(state, "weight")
    return total / weight if weight > 0 else w


def next_version(
    state: State, formula: Callable[[str, Sum, Sum], Sum], keep_cache: bool = True
) -> State:
    """Compute the next version from the buffer's sums, for ``Strategy.step``.

    Args:
        state: The strategy's state, whose buffer ``add_to_buffer`` has filled.
        formula: A function ``formula(key, w, total)`` that returns the new values of one tensor. It
            gets the tensor's name, its current values, and its weighted sum in the buffer. Both
            arrays are float64, and the result is converted to the tensor's dtype. It may also
            store arrays in ``state``, such as a momentum.
        keep_cache: If False, the result has nothing under ``cache/``, as up to release 0.7.0. The
            strategy then adds the arrays that it keeps.

    Returns:
        The next state, with an empty buffer. It has the arrays under ``server/`` and ``cache/`` and
        the tensors of ``weights.receive`` as they are in ``state`` after the last formula.
    """
    before = dict(state)
    stepped: State = {}
    for key, model in model_of(before).items():
        if not (is_exact(key, model) or key.startswith(RECEIVED)):
            if _SUM + key not in state:
                raise UserError(
                    f"The strategy calls next_version, but its buffer has no sum for {key}. Call "
                    "add_to_buffer in accept() for every update, if need be with the weight 0."
                )
            total = np.asarray(state[_SUM + key], np.float64)
            w = np.asarray(model, np.float64)
            stepped[key] = cast_like(formula(key, w, total), model)
    lasting = LASTING if keep_cache else "server/"
    following: State = {k: a for k, a in state.items() if k.startswith(lasting)}
    for key in model_of(before):
        name = _MODEL + key
        following[name] = stepped[key] if key in stepped else state.get(_EXACT + key, state[name])
    if (watch := ON_NEXT_VERSION.get()) is not None:
        watch(state, following)
    return following


def mean_step(state: State, optimizer: ServerOptimizer, n: float) -> State:
    """Returns the next state after the optimizer's step along sum / n, where sum is the buffer's
    sum of deltas.
    """
    return server_step(state, optimizer, lambda key, part: sum_of(state, key, part) / n)


def server_step(
    state: State,
    optimizer: ServerOptimizer = _WHOLE_STEP,
    delta: Callable[[str, slice], Sum] | None = None,
    value: Callable[[str, slice], Sum] | None = None,
    block: int | None = None,
    exact: Callable[[str], Array] | None = None,
    terms: int = 0,
    others: Mapping[str, ServerOptimizer] | None = None,
) -> State:
    """Returns the next state after one step of the server optimizer, with an empty buffer.

    ``delta(key, part)`` returns the aggregated change of a slice of a ``trainable`` tensor,
    flat, in float64. ``value(key, part)`` returns the new values of a tensor that is not trained;
    default: the updates' mean. Without ``delta``, clients have sent weights, and ``value`` is for
    all tensors. ``exact(key)`` returns the new values of an integer or boolean tensor. The step
    works in slices of ``block`` numbers, so that temporary arrays stay in the cache.

    terms: of how many arrays a slice is made, if several threads may compute slices at once.
    others: the tensors that have another optimizer, with the same slots.
    """
    following: State = {k: a for k, a in state.items() if k.startswith("server/")}
    slices: list[tuple[str, slice]] = []

    def slots_of(key: str) -> dict[str, str]:
        return {} if is_non_trainable(key) else {s: f"server/{s}/{key}" for s in optimizer.start()}

    def step(place: tuple[str, slice]) -> None:
        key, part = place
        w = state[_MODEL + key].reshape(-1)[part].astype(np.float64)
        if delta is None or is_non_trainable(key):
            w = value(key, part) if value else mean_of(state, w, sum_of(state, key, part))
        else:
            names = slots_of(key)
            kept = {s: state[n].reshape(-1)[part].astype(np.float64) for s, n in names.items()}
            w, keep = (others or {}).get(key, optimizer).apply(w, delta(key, part), kept)
            for slot, array in keep.items():
                following[names[slot]].reshape(-1)[part] = array
        new = following[_MODEL + key].reshape(-1)[part]
        new[:] = cast_like(w, new)

    for key, model in model_of(state).items():
        if key.startswith(RECEIVED):
            following[f"model/{key}"] = model
            continue
        if is_exact(key, model):
            # A view would keep a client's whole file on the disk.
            taken = state.get(_EXACT + key, model) if exact is None else exact(key).copy()
            following[f"model/{key}"] = taken
            continue
        for name in (*slots_of(key).values(), _MODEL + key):
            following[name] = np.empty(state[name].shape, state[name].dtype)
        parts = blocks(model.size) if block is None else blocks(model.size, block)
        slices += [(key, part) for part in parts]
    map_in_threads(step, slices, [part.stop - part.start for _, part in slices], terms)
    return following


class Plain:
    """The usual parts of a strategy: clients send deltas, and only the model is stored between
    versions.
    """

    __slots__ = ()

    sends: ClassVar[Literal["delta", "weights"]] = "delta"

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0: the model alone."""
        return with_model(weights)


@dataclass(frozen=True, slots=True)
class Optimized(Plain):
    """Passes the mean delta to a server optimizer. A subclass defines how updates are added to the
    buffer.
    """

    optimizer: ServerOptimizer

    def init(self, weights: Tensors) -> State:
        """Returns the state at version 0: the model and the optimizer's initial state."""
        return with_model(weights, self.optimizer)

    def step(self, state: State) -> State:
        """Make the next version: x <- ServerOpt(x, sum / n), where n is the number of updates."""
        return mean_step(state, self.optimizer, buffered(state, "updates"))


@dataclass(frozen=True, slots=True)
class Wrapper:
    """Wraps another strategy, and changes some of its steps."""

    inner: Strategy

    @property
    def sends(self) -> Literal["delta", "weights"]:
        """What clients send, "delta" or "weights": the same as for the wrapped strategy."""
        return self.inner.sends
