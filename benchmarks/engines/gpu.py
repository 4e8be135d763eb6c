"""Measures TensorFlow and JAX beside Keras's ``fit`` on a GPU, and checks that the models learn.
gpu_report.py calls this file, and README.md explains it.

    python benchmarks/engines/gpu.py [--engines tensorflow jax] [--models small resnet]
"""

import argparse
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from fluffle import Examples, Task
from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.device_choice import device_in_use
from fluffle.worker.engines.registry import ENGINES, make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job

CLIENTS = 100
#: A model has learned if it reaches this accuracy. Guessing reaches 10 %.
LEARNED = 0.5


class Small(Task):
    """A small network. Each of ten classes has its own coarse pattern, under much noise."""

    images, batch_size, shape = 600, 32, (28, 28, 1)

    def model(self) -> Any:
        from keras import Sequential, layers

        dense = [layers.Dense(128, "relu"), layers.Dense(10, "softmax")]
        return Sequential([layers.Input(self.shape), layers.Flatten(), *dense])

    def dataset(self) -> Examples:
        return self._examples(CLIENTS * self.images, seed=1)

    def test(self) -> Examples:
        return self._examples(250, seed=2)

    def preprocess(self, x: Any) -> Any:
        from keras import ops

        return ops.cast(x, "float32") / 127.5 - 1

    def _examples(self, count: int, seed: int) -> Examples:
        side, _, colours = self.shape
        coarse = np.random.default_rng(0).integers(128, size=(10, 2, 2, colours), dtype=np.uint8)
        patterns = coarse.repeat(side // 2, axis=1).repeat(side // 2, axis=2)
        rng = np.random.default_rng(seed)
        y = rng.integers(10, size=count)
        noise = rng.integers(128, size=(count, *self.shape), dtype=np.uint8)
        return Examples(patterns[y] + noise, y)


class Residual(Small):
    """ResNet-18 for 32 x 32 pixels (arXiv 1512.03385), with group normalisation."""

    images, batch_size, shape = 500, 50, (32, 32, 3)

    def model(self) -> Any:
        import keras
        from keras import layers

        def convolved(x: Any, filters: int, stride: int = 1, size: int = 3) -> Any:
            x = layers.Conv2D(filters, size, stride, "same", use_bias=False)(x)
            return layers.GroupNormalization(8)(x)

        inputs = keras.Input(self.shape)
        x = layers.ReLU()(convolved(inputs, 64))
        for filters, first in ((64, 1), (128, 2), (256, 2), (512, 2)):
            for stride in (first, 1):
                past = x if stride == 1 else convolved(x, filters, stride, 1)
                inner = layers.ReLU()(convolved(x, filters, stride))
                x = layers.ReLU()(layers.add([past, convolved(inner, filters)]))
        x = layers.GlobalAveragePooling2D()(x)
        return keras.Model(inputs, layers.Dense(10, "softmax")(x))


MODELS = {"small": Small, "resnet": Residual}


def plan_of(task: type[Small], engine: str) -> Plan:
    training = {"epochs": 1, "batch_size": task.batch_size, "optimizer": "adam"}
    tables = {
        "task": {"name": register_local_class(task), "clients": CLIENTS, "validation": 0.0},
        "training": {**training, "learning_rate": 0.001, "engine": engine},
    }
    return Plan.of(Experiment.model_validate(tables), "delta")


def per_second(update: Callable[[str, int], object], updates: int) -> float:
    """Returns the calls of ``update(client, turn)`` per second. The first call only compiles."""
    took = []
    for turn in range(1 + updates):
        started = time.perf_counter()
        update(str(turn % CLIENTS), turn)
        took.append(time.perf_counter() - started)
    return 1 / statistics.median(took[1:])


def with_fluffle(trainer: Any, lanes: int, updates: int) -> tuple[float, float]:
    """Returns the updates per second, and the accuracy. Each client continues from the last one."""
    weights = trainer.initial()

    def update(client: str, turn: int) -> None:
        nonlocal weights
        if lanes == 1:
            weights = trainer.train(weights, Job(client, turn)).tensors
            return
        work = [(weights, Job(str((turn + lane) % CLIENTS), turn)) for lane in range(lanes)]
        weights = trainer.train_many(work)[0].tensors

    rate = lanes * per_second(update, updates)
    metrics, _ = trainer.evaluate(weights)
    return rate, metrics["accuracy"]


def with_fit(task: Any, updates: int) -> tuple[float, float]:
    """The same with ``fit``. As in a federation, the weights go to the device and back."""
    import keras

    inputs = keras.Input(task.shape, dtype="uint8")
    model = keras.Model(inputs, task.model()(task.preprocess(inputs)))
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
    x, y = task.dataset()
    weights = model.get_weights()

    def update(client: str, turn: int) -> None:
        nonlocal weights
        own = task.client_indices(client)
        model.set_weights(weights)
        model.fit(x[own], y[own], batch_size=task.batch_size, verbose=0)
        weights = model.get_weights()

    rate = per_second(update, updates)
    _, accuracy = model.evaluate(*task.test(), batch_size=250, verbose=0)
    return rate, accuracy


def measure(engine: str, options: argparse.Namespace) -> bool:
    """Print this engine's rows. Returns whether all models have learned."""
    configure(1, engine)
    accuracies = []

    def row(model: str, how: str, rate: float, accuracy: float) -> None:
        accuracies.append(accuracy)
        verdict = "" if accuracy >= LEARNED else ": **has not learned**"
        cells = (model, engine, device_in_use(), how, f"{rate:.2f}", f"{accuracy:.0%}{verdict}")
        print(f"| {' | '.join(map(str, cells))} |", flush=True)

    for name in options.models:
        task = MODELS[name]
        task.images = options.images or task.images
        trainer: Any = make_trainer(plan_of(task, engine))
        row(name, "Fluffle", *with_fluffle(trainer, 1, options.updates))
        if (lanes := trainer.lanes) > 1:
            row(name, f"Fluffle, {lanes} lanes", *with_fluffle(trainer, lanes, options.updates))
        row(name, "`fit`", *with_fit(trainer.task, options.updates))
    return min(accuracies) >= LEARNED


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    engines = [name for name, engine in ENGINES.items() if engine.uses_keras]
    parser.add_argument("--engines", nargs="+", choices=engines, default=engines)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--updates", type=int, default=30, help="measured updates of each row")
    parser.add_argument("--images", type=int, help="images of each client")
    parser.add_argument("--only", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.only:
        return int(not measure(options.only, options))
    print("| model | engine | device | trained by | updates/s | accuracy |")
    print("| --- | --- | --- | --- | --- | --- |", flush=True)
    # Keras can use only one engine in a process.
    commands = [[sys.executable, *sys.argv, "--only", engine] for engine in options.engines]
    codes = [subprocess.run(command).returncode for command in commands]
    return int(any(codes))


if __name__ == "__main__":
    sys.exit(main())
