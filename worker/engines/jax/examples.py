"""Gives a task's examples to the compiled programs.

The examples stay on the device if there is room for them. Otherwise, each call of a program gets a
copy of only the examples that it uses.
"""

import logging
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from fluffle.base.sizes import human_bytes
from fluffle.worker.data.nested_arrays import count_examples, map_structure
from fluffle.worker.engines.gpu_budget import Reservation, reserve
from fluffle.worker.engines.jax.step_layout import StepLayout, round_up
from fluffle.worker.tasks.keras.sample_weights import weights_of
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.training.keras.building import BUILDING

_log = logging.getLogger(__name__)

#: Examples as a program takes them: (x, y, their weights or None).
Data = tuple[Any, Any, Any]


class JaxExamples:
    """The examples of ``dataset()`` and the task's other methods. All threads share them."""

    def __init__(self, task: Task, room: int | None) -> None:
        """room: the most bytes of a part to keep on the device. None: the GPU's budget decides."""
        self._task = task
        self._room = room
        self._on_device: dict[str, Data] = {}
        self._reservations: list[Reservation] = []
        #: The parts that have no room, for trainings (True) or for evaluations (False).
        self._refused: dict[tuple[str, bool], Data] = {}

    def on_host(self, part: str) -> Data:
        """Returns all examples of this method of the task."""
        examples = examples_of(self._task, part)
        weights = weights_of(self._task, examples) if part == "dataset" else None
        return map_structure(np.asarray, examples.x), map_structure(np.asarray, examples.y), weights

    def used_by(self, layout: StepLayout, part: str, trains: bool) -> tuple[StepLayout, Data]:
        """Returns a program's last inputs: the layout, and the examples to which it refers.

        trains: False for an evaluation, whose layout has no axis of lanes.
        """
        if part not in self._on_device and (part, trains) not in self._refused:
            with BUILDING:
                if part not in self._on_device and (part, trains) not in self._refused:
                    self._place(part, trains)
        if part in self._on_device:
            return layout, self._on_device[part]
        return _only_used(layout, self._refused[part, trains])

    def _place(self, part: str, trains: bool) -> None:
        data = self.on_host(part)
        sizes = [
            array.size * jax.dtypes.canonicalize_dtype(array.dtype).itemsize
            for array in jax.tree.leaves(data)
        ]
        if (reservation := self._reserve(sizes, trains)) is not None:
            try:
                self._on_device[part] = jax.tree.map(
                    lambda array: jnp.asarray(array).block_until_ready(), data
                )
            except RuntimeError as error:
                if "RESOURCE_EXHAUSTED" not in str(error):
                    raise
            else:
                self._reservations.append(reservation)
                return
        self._refused[part, trains] = data
        _log.info(
            f"The examples of {part}() have {human_bytes(sum(sizes))}, which is more than this "
            f"process may keep on the GPU. Each {'training' if trains else 'evaluation'} copies "
            "its examples to the GPU."
        )

    def _reserve(self, sizes: list[int], trains: bool) -> Reservation | None:
        if self._room is None and jax.default_backend() == "gpu":
            return reserve(sizes, trains)
        fits = self._room is None or sum(sizes) <= self._room
        return Reservation() if fits else None


def _only_used(layout: StepLayout, data: Data) -> tuple[StepLayout, Data]:
    """Returns a copy of the examples that the layout uses, and the same layout for this copy."""
    used = np.union1d(layout.indices, layout.rest)
    # A program is compiled anew for each number of examples.
    chosen = np.resize(used, min(round_up(len(used)), count_examples(data[1])))
    indices, rest = (used.searchsorted(a).astype(np.int32) for a in (layout.indices, layout.rest))
    return StepLayout(indices, layout.counts, rest), jax.tree.map(lambda array: array[chosen], data)
