"""Compares the compiled trainer with Keras's ``fit``, on the update of one client.

    python benchmarks/trainer/measure.py [--rounds 9]

Each way of training has its own process, which has already warmed up. Only one process works at a
time. ``fit`` uses TensorFlow's default number of threads, as in an ordinary script. In the row
``fit, one core``, ``fit`` has the trainer's settings. The trainer uses one core. Times are medians,
and a ratio is the median of the rounds' ratios.
"""

import argparse
import multiprocessing
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil

from fluffle.schemas import Experiment, Plan
from fluffle.worker.training.interface import Job

#: For each task, the number of examples per client and the settings of the training. The values
#: come from experiments/seed.toml and from McMahan et al., 2017.
WORK: dict[str, tuple[int, dict[str, Any]]] = {
    "mnist-mlp": (6_000, {"epochs": 5, "batch_size": 32, "optimizer": "adam"}),
    "mnist-cnn": (
        600,
        {"epochs": 1, "batch_size": 10, "optimizer": "sgd", "learning_rate": 0.05},
    ),
}


def plan_of(name: str, **more: Any) -> Plan:
    examples, training = WORK[name]
    table = {"name": name, "clients": 60_000 // examples}
    tables = {"task": table, "training": {**training, **more}}
    return Plan.of(Experiment.model_validate(tables), "delta")


def keras_fit(name: str) -> Callable[[], object]:
    """Measure ``compile`` and ``fit``, as in a tutorial, on float32 arrays in memory."""
    import keras

    from fluffle.worker.tasks.registry import load_task

    examples, training = WORK[name]
    task = load_task(plan_of(name))
    x = task.dataset().x[:examples].astype("float32") / 255
    y = task.dataset().y[:examples]
    model = task.model()
    optimizer: Any = "adam"
    if training["optimizer"] == "sgd":
        optimizer = keras.optimizers.SGD(training["learning_rate"])
    model.compile(optimizer=optimizer, loss=task.loss, metrics=["accuracy"])
    settings = {"epochs": training["epochs"], "batch_size": training["batch_size"], "verbose": 0}
    return lambda: model.fit(x, y, **settings)


def trainer(name: str, threads: int = 1) -> Callable[[], object]:
    """Measure one update on each of this many threads."""
    from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer

    return together([TensorFlowTrainer(plan_of(name)) for _ in range(threads)])


def on_jax(name: str, threads: int = 1) -> Callable[[], object]:
    """Measure one update on each thread with the JAX engine, which has one trainer for all
    threads.
    """
    from fluffle.worker.engines.jax.trainer import JaxTrainer

    return together([JaxTrainer(plan_of(name, engine="jax"))] * threads)


def together(trainers: Sequence[Any]) -> Callable[[], object]:
    """Measure one update with each of these trainers, all at the same time."""
    base = trainers[0].initial()

    def update() -> None:
        running = [
            threading.Thread(target=each.train, args=(base, Job("0", turn)))
            for turn, each in enumerate(trainers)
        ]
        for thread in running:
            thread.start()
        for thread in running:
            thread.join()

    return update


def evaluation(name: str) -> Callable[[], object]:
    """Measure an evaluation on all 10,000 test images."""
    from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer

    one = TensorFlowTrainer(plan_of(name))
    weights = one.initial()
    return lambda: one.evaluate(weights)


def streamed(name: str, read: Callable[[Any, Any, str], Any]) -> Callable[[], object]:
    """Measure one update with examples from a ``tf.data`` stream."""
    import tensorflow as tf

    from fluffle.plugins.user_code import register_local_class
    from fluffle.worker.data.nested_arrays import Examples
    from fluffle.worker.engines.tensorflow.streaming_trainer import StreamingTrainer
    from fluffle.worker.tasks.registry import TASKS, load_task
    from fluffle.worker.tasks.task import StreamedTask

    examples, _ = WORK[name]
    model_of = TASKS[name]
    data = load_task(plan_of(name)).dataset()
    x, y = data.x[:examples], data.y[:examples]
    folder = tempfile.TemporaryDirectory()
    source = read(x, y, folder.name)

    class Streamed(StreamedTask, model_of):  # type: ignore[misc, valid-type]
        def stream(self, client: str, seed: int) -> tf.data.Dataset:
            return source().shuffle(examples, seed=seed)

        def test(self) -> Examples:
            return Examples(x[:10], y[:10])

    plan = plan_of(name)
    task = plan.task.model_copy(update={"name": register_local_class(Streamed)})
    one = StreamingTrainer(plan.model_copy(update={"task": task}))
    base = one.initial()
    kept = folder  # until this process ends
    return lambda: (one.train(base, Job("0", 0)), kept)


def from_arrays(x: Any, y: Any, folder: str) -> Callable[[], Any]:
    """Returns a stream of examples that are in memory."""
    import tensorflow as tf

    return lambda: tf.data.Dataset.from_tensor_slices((x, y))


def from_files(x: Any, y: Any, folder: str) -> Callable[[], Any]:
    """Returns a stream of examples from a file, in which each example has its pixels and then
    its label.
    """
    import numpy as np
    import tensorflow as tf

    path = Path(folder) / "examples"
    rows = np.concatenate([x.reshape(len(x), -1), y[:, None]], axis=1).astype(np.uint8)
    path.write_bytes(rows.tobytes())

    def example(record: Any) -> Any:
        row = tf.io.decode_raw(record, tf.uint8)
        return tf.reshape(row[:-1], x.shape[1:]), row[-1]

    def source() -> Any:
        return tf.data.FixedLengthRecordDataset(str(path), rows.shape[1]).map(example)

    return source


#: For each way of training, the function that prepares it, and the engine for which its process is
#: configured. None: Keras's own defaults.
SIDES: dict[str, tuple[Callable[[str], Callable[[], object]], str | None]] = {
    "fit": (keras_fit, None),
    "fit, one core": (keras_fit, "tensorflow"),
    "trainer": (trainer, "tensorflow"),
    "trainer, 2 threads": (lambda name: trainer(name, 2), "tensorflow"),
    "jax": (on_jax, "jax"),
    "jax, 2 threads": (lambda name: on_jax(name, 2), "jax"),
    "stream, arrays": (lambda name: streamed(name, from_arrays), "tensorflow"),
    "stream, file": (lambda name: streamed(name, from_files), "tensorflow"),
    "evaluation": (evaluation, "tensorflow"),
}


def serve(side: str, name: str, pipe: Connection) -> None:
    """Measure one way of training, in its own process: warm up, then measure one call for each
    request.
    """
    os.environ["TF_CPP_MIN_LOG_LEVEL"] = "2"
    make, engine = SIDES[side]
    if engine:
        from fluffle.worker.engines.runtime import configure

        configure(2, engine)
    work = make(name)
    for _ in range(2):
        work()
    pipe.send("ready")
    while pipe.recv() == "go":
        started, cpu = time.perf_counter(), time.process_time()
        work()
        pipe.send((time.perf_counter() - started, time.process_time() - cpu))
    pipe.send(psutil.Process().memory_info().rss / 1e6)


def measure(name: str, rounds: int) -> None:
    spawn = multiprocessing.get_context("spawn")
    pipes: dict[str, Connection] = {}
    for side in SIDES:
        pipes[side], theirs = spawn.Pipe()
        spawn.Process(target=serve, args=(side, name, theirs), daemon=True).start()
        pipes[side].recv()
    times: dict[str, list[tuple[float, float]]] = {side: [] for side in SIDES}
    for _ in range(rounds):
        for side, pipe in pipes.items():
            pipe.send("go")
            times[side].append(pipe.recv())
    print(f"\n| {name} | s | CPU s | RSS MB | against fit |")
    print("| --- | --- | --- | --- | --- |")
    for side, pipe in pipes.items():
        pipe.send("stop")
        updates = 2 if "2 threads" in side else 1
        walls = [wall / updates for wall, _ in times[side]]
        cpu = statistics.median(cpu / updates for _, cpu in times[side])
        ratios = [fit / wall for (fit, _), wall in zip(times["fit"], walls, strict=True)]
        against = "" if side == "evaluation" else f"{statistics.median(ratios):.1f} x"
        wall = f"{statistics.median(walls):.2f} ({min(walls):.2f} to {max(walls):.2f})"
        print(f"| {side} | {wall} | {cpu:.2f} | {pipe.recv():.0f} | {against} |")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    arguments = parser.parse_args()
    for task in WORK:
        measure(task, arguments.rounds)
