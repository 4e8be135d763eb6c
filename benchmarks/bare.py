"""Measures how many updates this machine can make in a loop that only trains.

    python benchmarks/bare.py FILE THREADS UPDATES [LANES]

Prints the client updates per second, with one warm trainer for each thread. With LANES, the JAX
engine trains this many clients in one step.
"""

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job

#: Receives the number of a thread, and how many updates this thread must make.
Loop = Callable[[int, int], None]


def main() -> None:
    file, threads, updates = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    lanes = int(sys.argv[4]) if len(sys.argv) > 4 else 0
    configure(threads, "jax" if lanes else "tensorflow")
    from fluffle.config.experiment_file import load_experiment
    from fluffle.schemas import Plan

    told = ["training.engine=jax", f"training.lanes={lanes}"] if lanes else []
    plan = Plan.of(load_experiment(file, told), "delta")
    loop = on_jax(plan, threads) if lanes else on_tensorflow(plan, threads)

    def rate(count: int) -> float:
        started = time.perf_counter()
        with ThreadPoolExecutor(threads) as pool:
            for done in [pool.submit(loop, i, count) for i in range(threads)]:
                done.result()
        return count / (time.perf_counter() - started)

    rate(max(threads * max(lanes, 1), updates // 10))  # traces the trainers
    print(rate(updates))


def on_tensorflow(plan, threads: int) -> Loop:  # type: ignore[no-untyped-def]
    """Measure TensorFlow, with one trainer for each thread."""
    from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer

    trainers = [TensorFlowTrainer(plan) for _ in range(threads)]
    weights = trainers[0].initial()
    for array in weights.values():
        array.flags.writeable = False  # as in a run; otherwise, each training converts the model

    def loop(first: int, count: int) -> None:
        for turn in range(first, count, threads):
            trainers[first].train(weights, Job(str(turn % plan.task.clients), turn))

    return loop


def on_jax(plan, threads: int) -> Loop:  # type: ignore[no-untyped-def]
    """Measure JAX, with one trainer that all threads share."""
    from fluffle.worker.engines.jax.trainer import JaxTrainer

    trainer = JaxTrainer(plan)
    weights, lanes = trainer.initial(), trainer.lanes

    def loop(first: int, count: int) -> None:
        for start in range(first * lanes, count, threads * lanes):
            turns = range(start, start + lanes)
            jobs = [Job(str(turn % plan.task.clients), turn) for turn in turns]
            trainer.train_many([(weights, job) for job in jobs])

    return loop


if __name__ == "__main__":
    main()
