"""Tasks for each engine whose third batch can hang."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fluffle.config.python_arguments import resolve
from fluffle.schemas import Plan
from fluffle.schemas.hang_timeout import FIRST_WARNING_S
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.services.hang_watchdog import HangWatchdog, WarningTimeout
from fluffle.worker.training.interface import Job
from fluffle.worker.training.progress import WorkPhase, begin_phase, track_progress

#: While the file ``hang`` exists, the third batch from then on does not arrive.
TASK = """
import time
from pathlib import Path
import numpy as np
import fluffle as fl

HERE = Path(__file__).parent
X = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
Y = (X[:, 0] > 0).astype("int64")
read = []

def read_batch():
    if (HERE / "hang").exists():
        read.append(True)
    while len(read) == 3 and (HERE / "hang").exists():
        (HERE / "hangs").touch()
        time.sleep(0.01)
    return np.float32(0)

class Data:
    def dataset(self):
        return fl.Examples(X, Y)

    def test(self):
        return fl.Examples(np.tile(X, (20, 1)), np.tile(Y, 20))
"""
KERAS = """
    def model(self):
        import keras
        return keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, activation="softmax")])
"""
TASKS = {
    "compiled": f"""
class Mine(Data, fl.Task):{KERAS}
    def preprocess(self, x):
        import tensorflow as tf
        return x + tf.reshape(tf.numpy_function(read_batch, [], tf.float32), [])
""",
    "streamed": f"""
class Mine(Data, fl.StreamedTask):{KERAS}
    def stream(self, client, seed):
        import tensorflow as tf
        def examples():
            for start in range(0, 40, 8):
                read_batch()
                yield from zip(X[start : start + 8], Y[start : start + 8])
        spec = tf.TensorSpec([4], tf.float32), tf.TensorSpec([], tf.int64)
        return tf.data.Dataset.from_generator(examples, output_signature=spec)
""",
    "torch": """
class Mine(Data, fl.TorchTask):
    def model(self):
        import torch
        return torch.nn.Linear(4, 2)

    def preprocess(self, x):
        read_batch()
        return x
""",
}
JOB = Job("0", 1)


def plan_of(kind: str, folder: Path) -> Plan:
    (folder / "mine.py").write_text(TASK + TASKS[kind])
    keys = {"task": "mine.py:Mine", "clients": 1, "batch_size": 8, "epochs": 1}
    return Plan.of(resolve({}, keys).experiment, "delta", code=folder)


@contextmanager
def hanging(folder: Path, work: Any) -> Iterator[tuple[HangWatchdog, list[float]]]:
    """Yields the watch of this work and its clock, once the work hangs after its second step."""
    now = [0.0]
    watches = []

    def run() -> None:
        with track_progress() as work_progress:
            begin_phase(WorkPhase.TRAINING)
            watches.append(
                HangWatchdog(work_progress, "version 7", WarningTimeout(30, ""), lambda: now[0])
            )
            work()

    (folder / "hang").touch()
    thread = threading.Thread(target=run)
    thread.start()
    try:
        while not ((folder / "hangs").exists() and watches[0].look(None).has_steps):
            assert thread.is_alive()
            time.sleep(0.01)
        yield watches[0], now
    finally:
        (folder / "hang").unlink()
        thread.join()
    assert watches[0].look(None) == PauseReport(0, has_steps=False)


def look_later(watch: HangWatchdog, now: list[float]) -> PauseReport:
    watch.look(None)
    now[0] += FIRST_WARNING_S
    return watch.look(None)


def check_hang(tmp_path: Path, said: list[str], kind: str, measures: bool) -> None:
    # Given a trainer that has worked before
    trainer = make_trainer(plan_of(kind, tmp_path))
    base = trainer.initial()

    def work() -> object:
        return trainer.evaluate(base) if measures else trainer.train(base, JOB)

    work()
    # When its third batch hangs
    with hanging(tmp_path, work) as (watch, now):
        # Then the work stands still, and the log says where
        assert look_later(watch, now) == PauseReport(int(FIRST_WARNING_S), has_steps=True)
        assert "at step 2" in said[-1] or "at step 3" in said[-1]
        assert "mine.py:" in said[-1]
        assert "(read_batch)" in said[-1]
