"""Holds turns against Keras's own ``fit``: ``make oracle N=2000 ENGINE=jax``, or one: ``SEED=17``.

    python -m tests.worker.oracle.explore [--engine ENGINE] [--count N] [--first SEED] [--seed SEED]

One process trains one setting after the other, as a notebook does, each as the same client of a
task of the same name. Another process, which has never seen Fluffle, calls ``fit`` with the same
weights and the same batches. Exit code 1 where the two differ by more than floating point explains.
"""

import argparse
import gc
import os
import pickle
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np

from fluffle import Task, keras_task
from fluffle.plugins import user_code
from fluffle.schemas import Experiment, Plan, Tensors, UserError
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks.registry import _load
from fluffle.worker.training import interface as trainings
from fluffle.worker.training.seeds import RandomStreams
from tests.worker.oracle.fitting import Job

#: What rounding may do to a weight, absolute and relative to how far its tensor has moved.
ABSOLUTE, RELATIVE = 2e-6, 1e-3
#: Where a difference is larger, ``fit`` trains again from weights that are off by so much, and the
#: difference may be so many times what that changes.
NOISE, AGAIN, TIMES = 3e-7, 4, 10


class Turn(NamedTuple):
    """What a client's turn began with, and came to."""

    job: Job
    weights: list[Any]
    loss: float
    #: What the training raised, if it failed.
    error: str = ""
    metrics: tuple[str, ...] = ()


class Finding(NamedTuple):
    """What the comparison of one setting says."""

    #: same, sensitive (to rounding, as ``fit`` itself is), diverged (to NaN, as ``fit`` does),
    #: different, refused or no fit.
    kind: str
    text: str = ""


def trained(seed: int, engine: str) -> Turn:
    """The client's second turn, or its first if this fails."""
    drawn, task = _task(seed, engine)
    training = {
        **{"optimizer": drawn.optimizer.lower(), "learning_rate": drawn.learning_rate},
        **{"batch_size": drawn.batch_size, "epochs": drawn.epochs},
        **({"engine": engine} if engine == "jax" else {}),
    }
    if drawn.optimizer == "SGD" and drawn.parameters.keys() <= {"momentum"}:
        training |= drawn.parameters
    elif drawn.parameters:
        training["optimizer_parameters"] = drawn.parameters
    tables = {
        "task": {"name": user_code.register_local_class(task), "clients": 1, "validation": 0},
        "training": training,
    }
    plan = Plan.of(Experiment.model_validate(tables), "delta")
    if drawn.cause:
        check(Experiment.model_validate(tables))
        raise AssertionError(f"no refusal says that the loss {drawn.cause}")
    if seed % 10 == 0:  # a run before had an equal plan, and another task
        user_code.register_local_class(_task(seed + 1, engine)[1])
        make_trainer(plan)
        user_code.register_local_class(task)
    _load.cache_clear()  # as each run of a notebook does
    trainer: Any = make_trainer(plan)
    random = np.random.default_rng(seed)
    initial = trainer.initial()

    def job_of(turn: int, weights: Tensors) -> Job:
        batches, generators = _drawn_by(trainer, plan, turn)
        return Job(seed, engine, batches, list(weights.values()), generators)

    for turn in (1, 2):
        weights = _moved(initial, random)
        try:
            found = trainer.train(weights, trainings.Job("0", turn))
        except UserError:
            raise
        except Exception as error:
            return Turn(job_of(turn, weights), [], np.nan, f"{type(error).__name__}: {error}"[:500])
    values = list(found.tensors.values())
    return Turn(job_of(turn, weights), values, found.metrics["loss"], metrics=(*found.metrics,))


def _task(seed: int, engine: str) -> tuple[Any, type[Task]]:
    """What was drawn, and the task that a script makes of it."""
    from tests.worker.oracle.drawing import draw

    drawn = draw(seed, engine)

    def make() -> Any:
        again = draw(seed, engine)
        again.model.compile("sgd", **again.compiled)
        return again.model

    drawn.model.compile("sgd", **drawn.compiled)
    task = keras_task(
        drawn.model if drawn.gives_model else make,
        *((drawn.x, drawn.y), (drawn.x, drawn.y)),
        sample_weight=drawn.sample_weight,
        class_weight=(
            {drawn.classes[number]: one for number, one in drawn.class_weight.items()}
            if drawn.classes and drawn.class_weight
            else drawn.class_weight
        ),
    )
    task.classes = drawn.classes or None
    return drawn, task


def _moved(weights: Tensors, random: np.random.Generator) -> Tensors:
    """Other weights than those that the trainer was built with."""
    return {
        name: (a + 0.1 * random.normal(size=a.shape)).astype(a.dtype)
        if name.startswith("trainable")
        else a
        for name, a in weights.items()
    }


def _drawn_by(trainer: Any, plan: Plan, turn: int) -> tuple[list[Any], list[Any]]:
    """The batches of each epoch of a turn, and the states of layers that draw random numbers."""
    streams, mine = RandomStreams(plan.seed, "0", turn, 0), trainer.task.client_indices("0")
    if plan.training.engine == "jax":
        shape = trainer.shape(trainings.Job("0", turn))
        laid, generators = trainer._drawing.orders([streams], [mine], shape, "order")
        epochs = []
        for rows, counts, rest in zip(laid.indices[0], laid.counts[0], laid.rest[0], strict=True):
            batches = [row[:n] for row, n in zip(rows, counts, strict=True) if n]
            epochs.append(batches + [rest] * (len(rest) > 0))
        return epochs, [one[0] for one in generators]
    from tests.worker.softmax import steps_of

    epochs, size = plan.training.epochs, plan.training.batch_size
    steps = steps_of(plan, "0", turn, epochs, mine)
    of_epoch = -(-len(mine) // size)
    batches = [steps[i : i + of_epoch] for i in range(0, len(steps), of_epoch)]
    return batches, list(streams.seeds("order", 1 + len(trainer._generators))[1:])


class Fitting:
    """The process that calls ``fit``."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def ask(self, job: Job) -> None:
        """Have it begin; it answers in turn."""
        assert self._process.stdin is not None
        pickle.dump(job, self._process.stdin)
        self._process.stdin.flush()

    def answer(self) -> Any:
        """Weights and loss, or what ``fit`` raised."""
        assert self._process.stdout is not None
        return pickle.load(self._process.stdout)


@contextmanager
def fitting(engine: str) -> Iterator[Fitting]:
    """A process of its own, which imports Keras when it is first asked."""
    command = [sys.executable, "-m", "tests.worker.oracle.fitting"]
    pipe = subprocess.PIPE
    environment = {**os.environ, "KERAS_BACKEND": engine}
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment) as process:
        try:
            yield Fitting(process)
        finally:
            assert process.stdin is not None
            process.stdin.close()


def compared(turn: Turn, fit: Fitting) -> Finding:
    """Whether the turn is what ``fit`` does, whose answer is due."""
    answer = fit.answer()
    is_same_error = isinstance(answer, str) and answer.split(":")[0] == turn.error.split(":")[0]
    if turn.error and not is_same_error:
        return Finding("different", turn.error)
    if isinstance(answer, str):
        return Finding("no fit", answer)
    weights, loss, metrics = answer
    if lacking := metrics - {*turn.metrics}:
        return Finding("different", f"the turn lacks {sorted(lacking)}")
    if _has_part_of_the_nans(turn.weights, weights):
        return Finding("diverged")
    ours, theirs = [*turn.weights, np.array(turn.loss)], [*weights, np.array(loss)]
    moved = [*(w - s for w, s in zip(weights, turn.job.weights, strict=True)), np.array(loss)]
    off = [_apart(a, b) for a, b in zip(ours, theirs, strict=True)]
    allowed = [ABSOLUTE + RELATIVE * _largest(m) for m in moved]
    if all(a <= b for a, b in zip(off, allowed, strict=True)):
        return Finding("same")
    for number in range(AGAIN):
        fit.ask(turn.job._replace(noise=NOISE * (1 + number / AGAIN)))
        again, its_loss, _ = fit.answer()
        for i, value in enumerate([*again, np.array(its_loss)]):
            allowed[i] = max(allowed[i], TIMES * _largest(value - theirs[i]))
    wrong = [i for i, (a, b) in enumerate(zip(off, allowed, strict=True)) if not a <= b]
    if not wrong:
        return Finding("sensitive")
    names = [*(f"weight {i}" for i in range(len(weights))), "loss"]
    text = "; ".join(f"{names[i]} is {off[i]:.2g} off, {allowed[i]:.2g} allowed" for i in wrong[:4])
    return Finding("different", text)


def _has_part_of_the_nans(ours: list[Any], theirs: list[Any]) -> bool:
    """Whether ours has some, but not all, of fit's NaNs, and no others. The ReLU of oneDNN turns a
    NaN into 0, so it can spread less far.
    """
    mine, its = (np.concatenate([np.isnan(a).ravel() for a in side]) for side in (ours, theirs))
    return bool(0 < mine.sum() < its.sum() and its[mine].all())


def _largest(array: Any) -> float:
    return float(np.abs(np.nan_to_num(np.asarray(array, np.float64))).max(initial=0.0))


def _apart(ours: Any, theirs: Any) -> float:
    """The largest difference. It is infinite if only one of the two has a NaN."""
    if not np.array_equal(np.isnan(ours), np.isnan(theirs)):
        return np.inf
    return _largest(ours - theirs)


def explore(seeds: Sequence[int], engine: str) -> Iterator[tuple[int, Finding]]:
    """What the comparison says of each of these settings. ``fit`` works on one while the next is
    trained.

    ``fit`` is five times as fast on TensorFlow. JAX's own is asked where layers draw random
    numbers, and where TensorFlow's differs.
    """
    import keras

    keras.config.disable_traceback_filtering()  # it takes a tenth of the time of tracing
    gc.disable()  # so does this
    with ExitStack() as stack:
        fits = {name: stack.enter_context(fitting(name)) for name in {engine, "tensorflow"}}
        before: Turn | None = None
        for number, seed in enumerate([*seeds, None]):
            if number % 20 == 0:
                gc.collect()
            turn = finding = None
            if seed is not None:
                try:
                    turn = trained(seed, engine)
                except UserError as error:
                    cause = _task(seed, engine)[0].cause
                    is_right = cause and cause in str(error)
                    finding = Finding("same") if is_right else Finding("refused", str(error))
                except Exception as error:
                    finding = Finding("different", f"{type(error).__name__}: {error}"[:500])
            if before is not None:
                by = _quickest(before.job)
                found = compared(before, fits[by])
                if found.kind in ("different", "no fit") and by != engine:
                    fits[engine].ask(before.job)
                    found = compared(before, fits[engine])
                yield before.job.seed, found
            if turn is not None:
                fits[_quickest(turn.job)].ask(turn.job)
            elif finding is not None and seed is not None:
                yield seed, finding
            before = turn


def _quickest(job: Job) -> str:
    """The engine whose ``fit`` is asked first."""
    return job.engine if job.generators else "tensorflow"


def main() -> int:
    """Print what differs, and counts."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--engine", default="tensorflow", choices=["tensorflow", "jax"])
    parser.add_argument("--count", type=int, default=200)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seed", type=int)
    told = parser.parse_args()
    if told.engine == "jax":  # programs are small, and compiling takes nearly all of the time
        os.environ.setdefault("XLA_FLAGS", "--xla_backend_optimization_level=0")
    configure(1, told.engine)
    seeds = range(told.first, told.first + told.count) if told.seed is None else [told.seed]
    found, started = Counter[str](), time.perf_counter()
    with suppress(KeyboardInterrupt):
        for seed, finding in explore(seeds, told.engine):
            found[finding.kind] += 1
            if finding.kind not in ("same", "sensitive"):
                from tests.worker.oracle.drawing import draw

                print(f"{seed}: {finding.kind}: {finding.text}")
                print(f"    {', '.join(draw(seed, told.engine).parts)}", flush=True)
            elif found.total() % 10 == 0:
                seconds = time.perf_counter() - started
                print(f"{found.total()} after {seconds:.0f} s", file=sys.stderr)
    seconds = time.perf_counter() - started
    print(f"{told.engine}: {dict(found)} in {seconds:.0f} s", flush=True)
    return int(found["different"] > 0)


if __name__ == "__main__":
    sys.exit(main())
