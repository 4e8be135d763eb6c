"""Measures the CPU time that an update needs besides its training, with a trainer that computes
nothing.

python benchmarks/engines/around.py [--versions 60] [--set KEY=VALUE …]

The program runs ``experiments/small-clients.toml`` under the virtual clock, with prepared results
instead of a training. So the measured time includes turns, messages, checks, sums and the ledger.
No engine is imported. The program measures twice: with the shapes of the model, and with one number
in each tensor. While NumPy processes large arrays, it releases Python's interpreter lock. With one
number in each tensor, the time shows how long the interpreter lock is held. Times are medians over
the versions, without the first ones. If two measurements print the same hash, they did the same
work.
"""

import argparse
import statistics
import tempfile
import time
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import Experiment
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job, LocalTrainer, TrainingResult

ROOT = Path(__file__).parents[2]
SHAPES = {
    "the model's shapes": ((784, 128), (128,), (128, 10), (10,)),
    "a number in each tensor": ((1, 1), (1,), (1, 1), (1,)),
}
FIRST = 10


class Nothing(LocalTrainer):
    """A trainer that computes nothing: it returns prepared results."""

    def __init__(self, plan: Any, shapes: Any) -> None:
        rng = np.random.default_rng(plan.seed)
        self._results = [
            {f"trainable/{i}": rng.normal(size=s).astype("f4") for i, s in enumerate(shapes)}
            for _ in range(8)
        ]

    def initial(self) -> Any:
        """Returns the prepared weights of version 0."""
        return {name: array * 0 for name, array in self._results[0].items()}

    def train(self, base: Any, job: Job, stop: Any = None) -> TrainingResult:
        """Returns the prepared result for this client."""
        which = int(job.client) % len(self._results)
        return TrainingResult(self._results[which], 60, {"loss": 1.0, "accuracy": 0.5})

    def evaluate(self, *weights: Any, **how: Any) -> Any:
        """Returns the same metrics for every version."""
        return {"loss": 1.0, "accuracy": 0.5}, 1


def measure(experiment: Experiment, shapes: Any) -> tuple[float, float, str]:
    """Returns the CPU time for an update in ms, the main thread's share of it, and a hash of the
    versions.
    """
    times: list[tuple[float, float]] = []

    class Timed(VirtualRun):
        def _begin_version(self, *arguments: Any) -> Any:
            times.append((time.process_time(), time.thread_time()))
            return super()._begin_version(*arguments)

    with tempfile.TemporaryDirectory() as folder:
        run = Timed(
            RunContext(experiment, Path(folder), run_id="around"),
            slots=2,
            trainers=lambda plan: Nothing(plan, shapes),
        )
        assert run.run() == "finished"
        with closing(LedgerReader(Path(folder))) as ledger:
            weights = ledger.query("SELECT weights_sha256 FROM versions ORDER BY version")
            updates = ledger.count("updates") / ledger.count("versions")
    steps = np.diff(times[FIRST:-1], axis=0) * 1000 / updates
    whole, main = (statistics.median(column) for column in steps.T)
    return whole, main, sha256(repr(weights).encode()).hexdigest()[:12]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--versions", type=int, default=60)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    told = parser.parse_args()
    # The simulator counts each client's examples, so it needs a data set. digits-lr is a small one.
    settings = [f"experiment.versions={told.versions}", "task.name=digits-lr", *told.set]
    experiment = load_experiment(ROOT / "experiments" / "small-clients.toml", settings, {})
    configure(2)
    for name, shapes in SHAPES.items():
        whole, of_main, found = measure(experiment, shapes)
        print(f"{name}: {whole:.3f} ms of CPU an update, {of_main:.3f} in the main thread; {found}")


if __name__ == "__main__":
    main()
