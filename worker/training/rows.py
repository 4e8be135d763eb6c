"""Leaves the results of trainings on the GPU, as long as it has room (``schemas.rows``)."""

import math
from collections.abc import Mapping
from typing import Any, Protocol, Self
from weakref import WeakSet

import numpy as np

from fluffle.schemas import Tensors
from fluffle.schemas.rows import Device, Row, RowLayout
from fluffle.schemas.tensors import Array, Spec
from fluffle.worker.training.interface import Job

#: The part of a GPU's free memory that rows may take. Trainings need the rest.
_SHARE = 0.25
#: The rows of all trainers of this process.
_living: WeakSet[Row] = WeakSet()


class RowDevice(Device, Protocol):
    """A GPU on which an engine can leave rows."""

    def free_bytes(self) -> int:
        """Returns how much of its memory is free."""
        ...


class RowMaker:
    """Makes the rows of one model from vectors that its engine has computed."""

    def __init__(self, device: RowDevice, layout: RowLayout, names: list[str]) -> None:
        self._device = device
        self.layout = layout
        #: The names that the row's tensors have in the whole model, in the row's order.
        self.names = names
        self._most = int(_SHARE * device.free_bytes()) // (4 * layout.size)

    @classmethod
    def of(cls, device: RowDevice, whole: Spec, sent: Mapping[str, str]) -> Self | None:
        """Returns None unless all trainable weights have the dtype float32.

        sent: the name in messages of each weight of the whole model that is sent.
        """
        names = [name for name, wire in sent.items() if wire.startswith("trainable/")]
        if any(whole[name][0] != "float32" for name in names):
            return None
        return cls(device, RowLayout({sent[name]: whole[name][1] for name in names}), names)

    def has_room(self, count: int) -> bool:
        """Returns whether so many further rows may stay on the GPU."""
        return len(_living) + count <= self._most

    def arrays(self, values: Any, measures: Array, whole: Tensors, job: Job) -> Tensors:
        """Returns the tensors of a new row, with their names in the whole model. Returns none if
        the training has diverged, because the host must then find the cause.

        measures: the squared length of the training's change, and then the watched values.
        whole: the model from which the training has begun.
        """
        square = float(measures[0])
        if not math.isfinite(square):
            return {}
        pairs = zip(self.layout.shapes, self.names, strict=True)
        base = None if job.row == "delta" else {wire: whole[name] for wire, name in pairs}
        row = Row(self._device, self.layout, values, square, np.array(measures[1:]), base)
        _living.add(row)
        return dict(zip(self.names, row.arrays().values(), strict=True))
