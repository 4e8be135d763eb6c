"""Compares methods for clients with different data: the global model, and the clients' own models.

Twenty clients have 2,000 images of Fashion-MNIST. Ten clients train in each round, under the
virtual clock.
"""

import itertools
import json
import multiprocessing
import os
import statistics
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from sweep import Tables, merged

from fluffle import Examples, Task

CLIENTS, TRAIN, TEST = 20, 2000, 2000
SEEDS = (1, 2, 3)
VERSIONS = 30
#: The number of versions at the end of a run whose accuracy is measured.
LAST = 5
SEARCH_SEED = 100
LEARNING_RATES = (0.03, 0.1, 0.3)
SPLITS: dict[str, Tables] = {
    # The concentration of each of the ten balanced classes is 0.1.
    "Dirichlet(0.1)": {"kind": "dirichlet", "alpha": 1.0},
    "two shards": {"kind": "shards", "shards_per_client": 2},
}
COMMON: Tables = {
    "task": {"name": "methods.py:Clothes", "clients": CLIENTS},
    "training": {"epochs": 4, "batch_size": 20, "optimizer": "sgd"},
    "participation": {"mode": "cohort", "sampling_rate": 0.5},
    "aggregation": {"quorum": 10, "deadline_s": 10_000.0, "keep_versions": LAST},
    "evaluation": {"every_updates": 0},  # the models are measured after the run
}


class Method(NamedTuple):
    """The settings of a method in the experiment."""

    tables: Tables
    #: The parameter that the search tries besides the learning rate: its place in the tables, and
    #: its values. Only the first value is tried with all learning rates.
    searched: tuple[tuple[str, ...], tuple[float, ...]] | None = None
    #: Whether clients have models of their own. If so, the search compares the clients' models
    #: instead of the global model.
    personal: bool = False


_FEDAVG = {"aggregation": {"strategy": "fedavg"}}
_PULL = ("training", "algorithm_parameters", "pull")
METHODS: dict[str, Method] = {
    "FedAvg": Method(_FEDAVG),
    "FedDyn": Method(
        {"aggregation": {"strategy": "feddyn"}}, (("aggregation", "alpha"), (0.1, 0.01, 1.0))
    ),
    "MOON": Method(
        merged(_FEDAVG, {"training": {"algorithm": "moon"}}),
        (("training", "algorithm_parameters", "mu"), (1.0, 0.1, 5.0)),
    ),
    "FedBN": Method(merged(_FEDAVG, {"weights": {"keep": ["batch_normalization*"]}}), None, True),
    "FedPer": Method(merged(_FEDAVG, {"weights": {"keep": ["head/*"]}}), None, True),
    "FedRep": Method(
        merged(_FEDAVG, {"weights": {"keep": ["head/*"]}}, {"training": {"algorithm": "fedrep"}}),
        None,
        True,
    ),
    "Ditto": Method(
        merged(_FEDAVG, {"training": {"algorithm": "ditto"}}), (_PULL, (1.0, 0.1, 0.01)), True
    ),
    # These are Ditto's personal models without the pull towards the global model.
    "each client alone": Method(
        merged(
            _FEDAVG,
            {"training": {"algorithm": "ditto", "algorithm_parameters": {"pull": 0.0}}},
        ),
        None,
        True,
    ),
}


#: For this method, the table also has the accuracy after each client has trained the global model
#: once more.
TUNED = "FedAvg"


class Job(NamedTuple):
    """One run."""

    method: str
    split: str
    seed: int
    learning_rate: float
    #: The value of the method's own parameter; None if it has none.
    value: float | None = None
    versions: int = VERSIONS


class Found(NamedTuple):
    """The accuracies of a run on test examples."""

    #: The accuracy of the global model: the mean of the last five versions.
    shared: float
    #: The mean accuracy of the clients' own models. Each client's model is tested on examples with
    #: the same labels as the client's own examples.
    own: float
    #: The mean accuracy of the models that result if each client trains the global model once more;
    #: None if this was not measured.
    tuned: float | None


class Clothes(Task):
    """A task with the first images of Fashion-MNIST."""

    def model(self) -> Any:
        """Returns a network with one hidden layer and batch normalisation, 784-64-10."""
        import keras
        from keras import layers

        inner = layers.Dense(64, use_bias=False), layers.BatchNormalization(), layers.ReLU()
        head = layers.Dense(10, activation="softmax", name="head")
        return keras.Sequential([keras.Input((784,)), *inner, head])

    def dataset(self) -> Examples:
        """Returns the training examples of the clients."""
        return _images("train", 0, TRAIN)

    def test(self) -> Examples:
        """Returns the test images for the table. A search uses other images, from the training
        set.
        """
        if self.seed == SEARCH_SEED:
            return _images("train", TRAIN, TRAIN + TEST)
        return _images("test", 0, TEST)

    def preprocess(self, x: Any) -> Any:
        """Scale the pixels to 0 to 1."""
        import tensorflow as tf

        return tf.cast(x, tf.float32) / 255


@cache
def _images(part: str, start: int, end: int) -> Examples:
    from fluffle.worker.datasets import load

    data = load("fashion-mnist")
    x, y = (np.asarray(getattr(data, f"{a}_{part}")[start:end]) for a in "xy")
    return Examples(x.reshape(len(x), -1), y)


def document(job: Job) -> Tables:
    """Returns the experiment for a run."""
    method = METHODS[job.method]
    own: dict[str, Any] = {
        "experiment": {"seed": job.seed, "versions": job.versions},
        "partition": SPLITS[job.split],
        "training": {"learning_rate": job.learning_rate},
    }
    found = merged(COMMON, method.tables, own)
    if method.searched is not None and job.value is not None:
        at = found
        *path, key = method.searched[0]
        for name in path:
            at[name] = dict(at.get(name, {}))
            at = at[name]
        at[key] = job.value
    return found


def measure(job: Job) -> Found:
    """Run the experiment, and measure its models at the end."""
    from fluffle.aggregator.ledger.reader import LedgerReader
    from fluffle.aggregator.run_context import RunContext
    from fluffle.schemas import Experiment
    from fluffle.simulation.virtual_run import VirtualRun
    from fluffle.worker.services.client_state_store import ClientStates

    experiment = Experiment.model_validate(document(job))
    with tempfile.TemporaryDirectory() as folder:
        states = Path(folder) / "states"
        kept = ClientStates(states)
        VirtualRun(RunContext(experiment, Path(folder), run_id="run"), slots=1, states=kept).run()
        with closing(LedgerReader(Path(folder))) as ledger:
            return _found(ledger, experiment, ClientStates(states), job.method == TUNED)


def _found(ledger: Any, experiment: Any, states: Any, tuned: bool) -> Found:
    from fluffle.aggregator.strategies.base import broadcast_of
    from fluffle.aggregator.strategies.registry import make_strategy
    from fluffle.schemas import Plan
    from fluffle.schemas.tensors import model_groups
    from fluffle.worker.engines.registry import make_trainer
    from fluffle.worker.tasks.per_client_metrics import ByClient
    from fluffle.worker.tasks.registry import load_task
    from fluffle.worker.training import interface

    strategy = make_strategy(experiment)
    plan = Plan.of(experiment, strategy.sends, getattr(strategy, "asks", None))
    model, trainer = _Model(plan), make_trainer(plan) if tuned else None
    files = ledger.query("SELECT file FROM versions ORDER BY version DESC LIMIT ?", LAST)
    versions = [broadcast_of(strategy, ledger.store.read(file)) for (file,) in files]
    everything = [np.arange(TEST)]
    shared = [float(model.right(everything, model_groups(v), {})[0]) for v in versions]
    names, base = ledger.client_states(), versions[0]
    by_client = ByClient(load_task(plan), np.arange(TEST, dtype=np.int32))
    own: list[float] = []
    after: list[float] = []
    for client, weights in enumerate(by_client.weights):
        name = names.get(str(client), "")
        state = (states.load("run", str(client), name) if name else None) or {}
        own.append(float(weights @ model.right(by_client.groups, model_groups(base), state)))
        if trainer is not None:
            local = trainer.train(base, interface.Job(str(client), f"more-{client}")).tensors
            after.append(float(weights @ model.right(by_client.groups, local, {})))
    return Found(
        statistics.mean(shared), statistics.mean(own), statistics.mean(after) if after else None
    )


class _Model:
    """The task's model, which gets the weights of one client after the other."""

    def __init__(self, plan: Any) -> None:
        import tensorflow as tf

        from fluffle.worker.tasks.registry import load_task
        from fluffle.worker.training.keras.building import seeded
        from fluffle.worker.training.keras.weight_groups import select_weights

        task = load_task(plan)
        with seeded(plan.seed):
            self._model = task.model()
        self._travel = select_weights(plan.weights, self._model)
        x, self._y = task.test()
        self._predict = tf.function(
            lambda: self._model(task.preprocess(x), training=False), autograph=False
        )

    def right(self, groups: Any, tensors: Any, state: Any) -> NDArray[np.float64]:
        """Returns the accuracy of a client's own model on each group of test examples. With Ditto,
        the client keeps its whole own model. With other methods, the client keeps only some
        weights, and takes all others from the global model.
        """
        from fluffle.worker.training.keras.variables import non_trainable_of, parameters_of

        ditto = "ditto/"
        own = {k.removeprefix(ditto): a for k, a in state.items() if k.startswith(ditto)}
        whole = own or tensors
        if self._travel is not None:
            whole = self._travel.inward(whole, state)
        variables = [*parameters_of(self._model), *non_trainable_of(self._model)]
        for variable, value in zip(variables, whole.values(), strict=True):
            variable.assign(value)
        right = np.argmax(self._predict(), axis=1) == self._y
        return np.array([right[group].mean() for group in groups])


def _measured(job: Job) -> tuple[Job, Found]:
    from fluffle.worker.engines.runtime import configure

    os.environ["FLUFFLE_TASK"] = str(Path(__file__).parent)
    configure(1)
    return job, measure(job)


def measured(jobs: Iterable[Job], processes: int) -> Iterator[tuple[Job, Found]]:
    """Yields the results of many runs, as soon as each one has ended."""
    context = multiprocessing.get_context("spawn")
    with context.Pool(processes, maxtasksperchild=30) as pool:
        yield from pool.imap_unordered(_measured, jobs)


def score(method: str, found: Found) -> float:
    """Returns the number by which a search compares settings."""
    return found.own if METHODS[method].personal else found.shared


def _parameter(method: str) -> str:
    """Returns the name of the parameter that the search tries besides the learning rate."""
    searched = METHODS[method].searched
    return searched[0][-1] if searched else ""


def search(processes: int) -> None:
    """Print the results of all settings, for the search's own seed and half as many versions.

    First, all learning rates are tried with the parameter's first value. Then the parameter's other
    values are tried with the best learning rate.
    """
    best: dict[str, tuple[float, Job]] = {}

    def take(jobs: list[Job]) -> None:
        for job, found in measured(jobs, processes):
            value = score(job.method, found)
            name = (
                "" if job.value is None else f", {METHODS[job.method].searched[0][-1]} {job.value}"
            )
            print(f"{job.method}, rate {job.learning_rate}{name}: {100 * value:.1f}", flush=True)
            known = best.get(job.method)
            if known is None or value > known[0]:
                best[job.method] = value, job

    def values(method: str) -> tuple[float | None, ...]:
        searched = METHODS[method].searched
        return (None,) if searched is None else searched[1]

    split = next(iter(SPLITS))
    take(
        [
            Job(method, split, SEARCH_SEED, rate, values(method)[0], VERSIONS // 2)
            for method, rate in itertools.product(METHODS, LEARNING_RATES)
        ]
    )
    take([best[m][1]._replace(value=v) for m in METHODS for v in values(m)[1:]])
    for method, (_, job) in best.items():
        print(f"best of {method}: {job.learning_rate}, {job.value}")


#: The settings that the search has chosen: the learning rate, and the value of the method's own
#: parameter.
CHOSEN: dict[str, tuple[float, float | None]] = {
    "FedAvg": (0.1, None),
    "FedDyn": (0.03, 1.0),
    "MOON": (0.3, 0.1),
    "FedBN": (0.03, None),
    "FedPer": (0.3, None),
    "FedRep": (0.1, None),
    "Ditto": (0.03, 0.1),
    "each client alone": (0.1, None),
}


def table(seeds: int, processes: int, out: Path) -> None:
    """Make all runs of the table, and print it."""
    jobs = [
        Job(method, split, seed, *CHOSEN[method])
        for method, split, seed in itertools.product(METHODS, SPLITS, SEEDS[:seeds])
    ]
    found = dict(measured(jobs, processes))
    rows = [job._asdict() | result._asdict() for job, result in found.items()]
    lines = sorted(json.dumps(row) for row in rows)
    out.write_text("[\n" + ",\n".join(lines) + "\n]\n")
    print_table(found)


def print_table(found: Mapping[Job, Found]) -> None:
    """Print means and standard deviations over the seeds, in percent."""
    heads = [f"{split}, {what}" for split in SPLITS for what in ("global", "own")]
    print("| method | seeds | " + " | ".join(heads) + " |")
    print("| --- | --- |" + " --- |" * len(heads))
    for method in METHODS:
        seeds = len({job.seed for job in found if job.method == method})
        print(f"| {method} | {seeds} | {_cells(method, False, found)} |")
        if method == TUNED:
            print(f"| {method}, trained once more | {seeds} | {_cells(method, True, found)} |")


def _cells(method: str, tuned: bool, found: Mapping[Job, Found]) -> str:
    """Returns two cells for each split: the accuracy of the global model, and that of the clients'
    own models.
    """
    whole = "weights" not in METHODS[method].tables and not tuned
    cells = []
    for split in SPLITS:
        of = [result for job, result in found.items() if job[:2] == (method, split)]
        cells.append(_spread([r.shared for r in of]) if whole else "–")
        cells.append(_spread([(r.tuned or 0.0) if tuned else r.own for r in of]))
    return " | ".join(cells)


def _spread(values: list[float]) -> str:
    around = f" ± {100 * statistics.stdev(values):.1f}" if values[1:] else ""
    return f"{100 * statistics.mean(values):.1f}{around}"
