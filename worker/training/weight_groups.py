"""Divides a model's weights into groups. The patterns in ``[weights]`` select the weights of a
group by their paths.

    send      sent in models and updates. Without a table ``[weights]``, all weights are sent
    keep      stays with the client, in its state: personal layers
    freeze    not trained: every worker builds it from the task and the run's seed. A hash is sent
              (``non_trainable/frozen.sha256``), so that workers notice different values.

FedPer (arXiv 1912.00818), FedRep (2102.07078) and FedBN (2102.07623) use the group ``keep``. LoRA
(2106.09685) and linear probing use the group ``freeze``. Sent weights are named by their paths,
``trainable/dense/kernel``. Inside the trainer, weights are numbered as if there were no groups.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Literal, get_args

import keras
import numpy as np

from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tensors import FROZEN, spec
from fluffle.schemas.training import WeightsTable
from fluffle.worker.aliases import Variable
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.training.message_size import check_fits
from fluffle.worker.training.variables import payload, weights_of

Group = Literal["send", "keep", "freeze"]
#: The prefix of the kept weights in a client's state.
_PERSONAL = "personal/"


class Travel:
    """Knows which weights of a model are sent, which weights clients keep, and which weights are
    frozen.
    """

    def __init__(self, table: WeightsTable, model: keras.Model) -> None:
        """Freeze the weights of the group ``freeze``. Raises: UserError if the patterns do not
        fit the model.
        """
        groups = groups_of(table, model)
        _freeze(model, {key for key, group in groups.items() if group == "freeze"})
        paths = paths_of(model)
        first = payload(model)
        weights = weights_of(model)
        of = {name: groups[id(v)] for name, v in weights.items()}
        self._wire = {
            name: f"{name.partition('/')[0]}/{paths[id(v)]}" for name, v in weights.items()
        }
        self._sent = [name for name in first if of.get(name, "send") == "send"]
        self._kept = [name for name, group in of.items() if group == "keep"]
        self._frozen = [name for name, group in of.items() if group == "freeze"]
        #: The group of each weight, in the order that messages have without a table [weights].
        self.groups = [*of.values()]
        self._first = first
        if not any(name.startswith("trainable/") for name in self._sent):
            raise UserError("[weights]: clients would send no trainable weight")
        self._hash = None
        if self._frozen:
            digest = hashlib.sha256()
            for name in self._frozen:
                digest.update(f"{self._wire[name]}\n".encode())
                digest.update(np.ascontiguousarray(first[name]).tobytes())
            self._hash = np.frombuffer(digest.digest(), np.uint8)

    @property
    def keeps(self) -> bool:
        """Whether clients keep personal weights, which are not sent."""
        return bool(self._kept)

    def initial(self) -> Tensors:
        """Returns those weights of version 0 that are sent."""
        return self.outward(self._first)

    def outward(self, tensors: Tensors) -> Tensors:
        """Returns only those weights of a model that are sent. The names in the result are the
        paths of the weights.
        """
        sent = {self._wire.get(name, name): tensors[name] for name in self._sent}
        return sent if self._hash is None else {**sent, FROZEN: self._hash}

    def inward(self, base: Tensors, state: Tensors | None = None) -> Tensors:
        """Returns all weights of a model. base: the weights that were sent. All other weights come
        from the client's state, or are the initial weights.

        Raises: ValueError if ``base`` does not fit; UserError if frozen weights differ.
        """
        for name in self.initial():
            if name not in base:
                raise ValueError(f"these weights do not fit the model: {name} is missing")
        if self._hash is not None and not np.array_equal(base[FROZEN], self._hash):
            raise UserError(
                "the frozen weights in this process are not the same as in version 0. model() "
                "must build the same frozen weights everywhere: from the same file, with the "
                "same release of Keras."
            )
        whole = {}
        for name, first in self._first.items():
            wire = self._wire.get(name, name)
            if name in self._sent:
                whole[name] = base[wire]
            else:
                whole[name] = (state or {}).get(_PERSONAL + wire, first)
        return whole

    def personal(self, tensors: Tensors) -> Tensors:
        """Returns those weights of a model that stay with the client."""
        return {_PERSONAL + self._wire[name]: tensors[name] for name in self._kept}


def check_travels(model: keras.Model, travel: Travel | None, copies: int = 1) -> None:
    """Check that the weights to send are not too large for a message. Raises: UserError.

    copies: the number of tensors that are sent for each trainable tensor.
    """
    if travel is None:
        check_fits(spec(payload(model)), lambda: named_paths(model), copies)
    else:
        check_fits(spec(travel.initial()), copies=copies)


def groups_of(table: WeightsTable, model: keras.Model) -> Mapping[int, Group]:
    """Returns the group of each weight. Raises: UserError if the patterns do not fit the model."""
    paths = paths_of(model)
    rest: Group = "freeze" if table.send is not None and table.freeze is None else "send"
    found: dict[int, Group] = {}
    for group in get_args(Group):
        for pattern in getattr(table, group) or ():
            matching = [key for key, path in paths.items() if fnmatchcase(path, pattern)]
            if not matching:
                raise UserError(
                    f"weights.{group}: {pattern!r} does not match any of the model's weights: "
                    f"{', '.join(list(paths.values())[:40])}"
                )
            for key in matching:
                if found.setdefault(key, group) != group:
                    raise UserError(
                        f"weights: {paths[key]} matches a pattern of {found[key]} and a pattern of "
                        f"{group}. Only one of these two patterns may match."
                    )
    return {key: found.get(key, rest) for key in paths}


def paths_of(model: keras.Model) -> dict[int, str]:
    """Returns the path of each weight, such as layer/…/name. This path is the same on every
    machine.

    Keras numbers the names that it generates, and continues these numbers from model to model. In
    these paths, the numbers start again in each model.
    """
    names: dict[str, str] = {}
    counts: dict[str, int] = {}
    for layer in layers_of(model):
        snake = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", type(layer).__name__).lower()
        made_up = re.fullmatch(rf"({snake}|sequential|functional|model)(_\d+)?", layer.name)
        if made_up and layer is not model and layer.name not in names:
            number = counts[made_up[1]] = counts.get(made_up[1], -1) + 1
            names[layer.name] = f"{made_up[1]}_{number}" if number else made_up[1]
    found: dict[int, str] = {}
    taken: set[str] = set()
    for v in model.weights:
        parts = v.path.split("/")
        parts = parts[1:] if parts[0] == model.name and len(parts) > 1 else parts
        path = "/".join(re.sub(r"[^A-Za-z0-9_.-]", "_", names.get(p, p)) for p in parts)
        number = 1
        unique = path
        while unique in taken:
            unique = f"{path}.{number}"
            number = number + 1
        found[id(v)] = unique
        taken.add(unique)
    return found


def named_paths(model: keras.Model) -> dict[str, str]:
    """Returns a dict from each weight's name in messages to its path."""
    paths = paths_of(model)
    return {name: paths[id(v)] for name, v in weights_of(model).items()}


def _freeze(model: keras.Model, frozen: set[int]) -> None:
    """Freeze these weights. A completely frozen layer is not trainable, so that batch
    normalisation keeps its statistics.
    """
    for layer in layers_of(model):
        own: list[Variable] = [v for v in layer.weights if id(v) in frozen]
        if layer.weights and len(own) == len(layer.weights):
            layer.trainable = False
        for v in own:
            v.trainable = False
