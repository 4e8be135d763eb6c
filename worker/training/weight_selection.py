"""Divides a model's weights into groups. The patterns in ``[weights]`` select the weights of a
group by their paths.

    send      sent in models and updates. Without a table ``[weights]``, all weights are sent
    keep      stays with the client, in its state: personal layers
    freeze    not trained: every worker builds it from the task and the run's seed. A hash is sent
              (``non_trainable/frozen.sha256``), so that workers notice different values.
    receive   not trained, and sent only in models. A user's strategy may change it

If a run begins with other frozen or kept weights than the task builds, every model carries these.

FedPer (arXiv 1912.00818), FedRep (2102.07078) and FedBN (2102.07623) use the group ``keep``. LoRA
(2106.09685) and linear probing use the group ``freeze``. Sent weights are named by their paths,
``trainable/dense/kernel``.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Literal, get_args

import numpy as np

from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tables.training import WeightsTable
from fluffle.schemas.tensors import FROZEN, GIVEN, RECEIVED, Array

Group = Literal["send", "keep", "freeze", "receive"]
#: The prefix of the kept weights in a client's state.
_PERSONAL = "personal/"


class WeightSelection:
    """Knows which weights of a model are sent, which weights clients keep, and which weights are
    frozen.
    """

    def __init__(
        self,
        first: Tensors,
        groups: Mapping[str, Group],
        wire: Mapping[str, str] | None = None,
        unused: Collection[str] = (),
        of_gpu: Tensors | None = None,
    ) -> None:
        """first: the whole model at version 0, with the trainable weights first. groups: the group
        of each weight; a tensor without a group is sent. wire: the weights' names in messages, if
        they differ from those in ``first``. unused: frozen weights that may differ.
        of_gpu: the frozen weights that this process's GPU draws otherwise. Until 0.7.0, a run that
        began on a GPU had those.

        Raises: UserError if nothing that is trained would be sent.
        """
        self._first = first
        self._of_gpu = of_gpu or {}
        self._wire = {name: (wire or {}).get(name, name) for name in first}
        for name in (name for name, group in groups.items() if group == "receive"):
            self._wire[name] = RECEIVED + self._wire[name].partition("/")[2]
        #: The name in messages of each weight that is sent.
        self.sent = {
            name: self._wire[name] for name in first if groups.get(name) not in ("keep", "freeze")
        }
        self._kept = [name for name, group in groups.items() if group == "keep"]
        self._frozen = [name for name, group in groups.items() if group == "freeze"]
        #: The group of each weight, in the order of the whole model.
        self.groups = [*groups.values()]
        if not any(name.startswith("trainable/") for name in self.sent):
            raise UserError("[weights]: clients would send no trainable weight")
        self._compared = [name for name in self._frozen if name not in unused]
        #: The hash of the task's frozen weights, and that of the last version.
        self._own_hash = self._hash_of(self._compared, first) if self._frozen else None
        self._hash = self._own_hash
        #: What the last version had under the names of ``_given``.
        self._carried: Tensors = {}
        #: The names under which a version may have the weights that are not sent.
        self._given = {
            name: GIVEN + self._wire[name].partition("/")[2]
            for name in (*self._kept, *self._frozen)
        }
        #: False if something else has checked the frozen weights.
        self.compares_frozen = True

    def _hash_of(self, names: Sequence[str], tensors: Tensors) -> Array:
        digest = hashlib.sha256()
        for name in names:
            digest.update(f"{self._wire[name]}\n".encode())
            digest.update(np.ravel(tensors[name]).view(np.uint8).data)
        return np.frombuffer(digest.digest(), np.uint8)

    @property
    def keeps(self) -> bool:
        """Whether clients keep personal weights, which are not sent."""
        return bool(self._kept)

    def initial(self) -> Tensors:
        """Returns those weights of version 0 that are sent."""
        sent = {wire: self._first[name] for name, wire in self.sent.items()}
        return sent if self._own_hash is None else sent | {FROZEN: self._own_hash}

    def beginning_with(self, given: Tensors) -> Tensors:
        """Returns version 0, if these weights replace those of the task's model."""
        whole = self._first | given
        version = {wire: whole[name] for name, wire in self.sent.items()}
        for name, wire in self._given.items():
            if name in given and not np.array_equal(given[name], self._first[name]):
                version[wire] = given[name]
        return version | {FROZEN: self._hash_of(self._compared, whole)} if self._frozen else version

    def outward(self, tensors: Tensors) -> Tensors:
        """Returns only those weights of a model that are sent, with their names in messages."""
        sent = {wire: tensors[name] for name, wire in self.sent.items()} | self._carried
        return sent if self._hash is None else {**sent, FROZEN: self._hash}

    def inward(self, base: Tensors, state: Tensors | None = None) -> Tensors:
        """Returns all weights of a model. base: the weights that were sent. All other weights come
        from the client's state, or are those of version 0.

        Raises: ValueError if ``base`` does not fit; UserError if frozen weights differ.
        """
        for name in self.initial():
            if name not in base:
                raise ValueError(f"these weights do not fit the model: {name} is missing")
        given = {name: base[wire] for name, wire in self._given.items() if wire in base}
        carried = {self._given[name]: array for name, array in given.items()}
        if self._hash is not None and not (
            np.array_equal(base[FROZEN], self._hash) and carried.keys() == self._carried.keys()
        ):
            wanted = base[FROZEN].copy()
            if self.compares_frozen and not np.array_equal(
                wanted, self._hash_of(self._compared, self._first | given)
            ):
                self._take_earlier(wanted)
            self._hash = wanted
        self._carried = carried
        whole = {}
        for name, wire in self._wire.items():
            if name in self.sent:
                whole[name] = base[wire]
            else:
                whole[name] = (state or {}).get(
                    _PERSONAL + wire, given.get(name, self._first[name])
                )
        return whole

    def _take_earlier(self, wanted: Array) -> None:
        """Use the frozen weights to which an earlier release has given this hash. In runs of 0.3.0,
        it includes the unused weights. Raises: UserError if there are none.
        """
        first = self._first | self._of_gpu
        if not np.array_equal(wanted, self._hash_of(self._frozen, first)):
            raise UserError(
                "the frozen weights in this process are not the same as in version 0. model() "
                "must build the same frozen weights everywhere: from the same file, with the "
                "same release of Keras or PyTorch. If a script makes the model, set a seed "
                "before that."
            )
        # Swapped, because the next weights may be those that ``initial`` has returned.
        self._of_gpu = {name: self._first[name] for name in self._of_gpu}
        self._first = first
        self._own_hash = wanted

    def personal(self, tensors: Tensors) -> Tensors:
        """Returns those weights of a model that stay with the client."""
        return {_PERSONAL + self._wire[name]: tensors[name] for name in self._kept}


def assign_groups[Key](table: WeightsTable, keys: Mapping[str, Key]) -> dict[Key, Group]:
    """Returns the group of each weight. Raises: UserError if the patterns do not fit the model.

    keys: what identifies the weight at each path. A tied weight has several paths.
    """
    rest: Group = "freeze" if table.send is not None and table.freeze is None else "send"
    found: dict[Key, Group] = {}
    for group in get_args(Group):
        for pattern in getattr(table, group) or ():
            matching = [path for path in keys if fnmatchcase(path, pattern)]
            if not matching:
                raise UserError(
                    f"weights.{group}: {pattern!r} does not match any of the model's weights: "
                    f"{', '.join(list(keys)[:40])}"
                )
            for path in matching:
                other = found.setdefault(keys[path], group)
                if other != group:
                    raise UserError(
                        f"weights: {path} matches a pattern of {other} and a pattern of "
                        f"{group}. Only one of these two patterns may match."
                    )
    return {key: found.get(key, rest) for key in keys.values()}
