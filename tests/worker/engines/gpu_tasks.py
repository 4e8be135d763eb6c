"""Small tasks with every kind of examples, for tests of the training on a GPU."""

import itertools
from typing import Any

import numpy as np

from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.tasks.task import StreamedTask, Task

DTYPES = (
    *("uint8", "int8", "uint16", "int16", "uint32", "int32", "uint64", "int64"),
    *("bool", "float16", "float32", "float64"),
)
_NUMBERS = itertools.count()


class Images(Task):
    """Rows of 35 values, which do not fill whole words."""

    dtype, count, units = "uint8", 140, 8

    def model(self) -> Any:
        from keras import Input, Sequential, layers

        hidden = [layers.Flatten(), layers.Dense(self.units, "tanh")]
        return Sequential([Input((5, 7)), *hidden, layers.Dense(3, "softmax")])

    def dataset(self) -> Examples:
        y = np.arange(self.count) % 3
        noise = np.random.default_rng(0).integers(-100, 100, (self.count, 5, 7))
        x = noise + 20 * y[:, None, None] * np.eye(5, 7, dtype=int)
        if np.dtype(self.dtype).kind in "ub":
            x = x.clip(0)
        labels = self.dtype if np.dtype(self.dtype).kind in "iu" else "int64"
        return Examples(x.astype(self.dtype), y.astype(labels))

    test = dataset

    def preprocess(self, x: Any) -> Any:
        from keras import ops

        return ops.cast(x, "float32") / 100


class Tokens(Images):
    """A table of int32 for an embedding."""

    def model(self) -> Any:
        from keras import Input, Sequential, layers

        hidden = [layers.Embedding(200, self.units), layers.Flatten()]
        return Sequential([Input((35,), dtype="int32"), *hidden, layers.Dense(3, "softmax")])

    def dataset(self) -> Examples:
        x, y = super().dataset()
        return Examples(x.reshape(len(x), -1).astype(np.int32), y)

    test = dataset

    def preprocess(self, x: Any) -> Any:
        return x


class Stream(StreamedTask):
    dtype, count, units = "uint8", 140, 8
    model, test, preprocess = Images.model, Images.dataset, Images.preprocess

    def stream(self, client: str, seed: int) -> Any:
        import tensorflow as tf

        return tf.data.Dataset.from_tensor_slices(tuple(self.test())).take(70)


def plan_of(
    task: type[Task], tables: dict[str, Any] | None = None, clients: int = 2, **attributes: Any
) -> Plan:
    """Returns a plan for this task, whose class gets these attributes."""
    kind = type(f"{task.__name__}{next(_NUMBERS)}", (task,), attributes)
    tables = tables or {}
    training = {"batch_size": 16, "optimizer": "adam", **tables.get("training", {})}
    if "steps" not in training:
        training.setdefault("epochs", 2)
    experiment = {
        "task": {"name": register_local_class(kind), "clients": clients, "validation": 0.0},
        **tables,
        "training": training,
    }
    return Plan.of(Experiment.model_validate(experiment), "delta")
