"""Trainings of one engine, for tests/worker/engines/test_jax.py: a process has one engine.

``python -m tests.worker.both_engines ENGINE FILE`` writes what each case's training gives, with the
word ``deeper`` that of the cases which take longer, with ``algorithms`` what the turns of each
client algorithm give.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from fluffle import After, Algorithm, Examples, Task
from fluffle.aggregator.run_context import RunContext
from fluffle.monitor.terminal_display import Display
from fluffle.plugins import user_code
from fluffle.runner.placement import Placement
from fluffle.runner.services import run_here
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_slot_trainer, make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job

SCHEDULE = {"kind": "cosine", "over": 6, "warmup": 2}
#: Name -> (model's layers, [training], whether all examples are one: batches have no order then).
CASES: dict[str, tuple[str, dict[str, Any], bool]] = {
    "nesterov": ("dense", {"momentum": 0.9, "nesterov": True}, False),
    "fedprox": ("dense", {"proximal_mu": 1.0, "local_schedule": SCHEDULE}, False),
    "schedule of five steps": ("dense", {"batch_size": 1, "local_schedule": SCHEDULE}, True),
    "short batches": ("dense", {"batch_size": 5}, True),
    "batch statistics, short batches": ("normalised", {"batch_size": 5}, True),
    "two outputs": ("two", {}, False),
}
#: More of them, also with layers that take longer to compile.
DEEPER: dict[str, tuple[str, dict[str, Any], bool]] = {
    "adamw": ("dense", {"optimizer": "AdamW", "optimizer_parameters": {"clipnorm": 0.1}}, False),
    "weights": ("weighted", {"batch_size": 5}, True),
    "int weights": ("counting", {}, False),
    "recurrent": ("recurrent", {"optimizer": "adam"}, False),
    "sequences, short batches": ("sequence", {"batch_size": 5}, True),
    "convolutions, short batches": ("convolving", {"batch_size": 5}, True),
}
EXAMPLES = 12
#: Clients with fewer of them: the program has six steps then, and leaves one out.
FEWER = {"schedule of five steps": 5}
#: Name -> (what the strategy asks for, [training], [weights]).
ALGORITHMS: dict[str, tuple[Any, dict[str, Any], dict[str, Any]]] = {
    "fedprox": (None, {"proximal_mu": 0.5}, {}),
    "scaffold-I": ("control-variate-I", {}, {}),
    "scaffold-II": ("control-variate-II", {}, {}),
    "feddyn": ("feddyn", {}, {}),
    "fednova": ("normaliser", {"proximal_mu": 0.5}, {}),
    "moon": (None, {"algorithm": "moon"}, {}),
    "ditto": (None, {"algorithm": "ditto"}, {}),
    "fedrep": (None, {"algorithm": "fedrep"}, {"keep": ["a/*"]}),
}
OPTIMIZERS: dict[str, dict[str, Any]] = {
    "nesterov": CASES["nesterov"][1],
    "adam": {"optimizer": "adam"},
    "adamw": DEEPER["adamw"][1],
    "short batches": {"batch_size": 5},
    "kept": {"optimizer": "adam", "optimizer_state": "keep"},
}
PAIRS = [(algorithm, kind) for algorithm in ALGORITHMS for kind in ("nesterov", "adam")]
PAIRS += [(algorithm, "adamw") for algorithm in ("scaffold-II", "ditto", "fedrep")]
PAIRS += [(algorithm, "short batches") for algorithm in ("scaffold-I", "moon")]
PAIRS += [("fedprox", "kept"), ("ditto", "kept"), ("own", "nesterov")]
#: What clients keep before their first turn here: each engine's own beginning is another.
HEAD = {
    "personal/trainable/a/kernel": np.linspace(-1, 1, 15, dtype=np.float32).reshape(5, 3),
    "personal/trainable/a/bias": np.zeros(3, np.float32),
}
TOGETHER = ("scaffold-I", "moon", "ditto")
EVALUATED = ("nesterov", "two outputs", "batch statistics, short batches")


class Toy(Task):
    """Random examples, or one many times; layers as the class is told."""

    def model(self) -> Any:
        import keras
        from keras import layers

        class Seen(layers.Layer):  # type: ignore[misc]
            def build(self, shape: Any) -> None:
                kept = {"dtype": "int32", "trainable": False}
                self.seen = self.add_weight(shape=(), initializer="ones", **kept)

            def call(self, x: Any) -> Any:
                return x

        i = keras.Input((6,))
        inner = layers.Dense(5, "tanh", kernel_regularizer="l2")(i)
        if self.kind == "normalised":
            inner = layers.BatchNormalization()(inner)
        if self.kind == "recurrent":
            inner = layers.GRU(4)(layers.Reshape((2, 3))(i))
        if self.kind == "sequence":
            inner = layers.Dense(4, "tanh")(layers.Reshape((2, 3))(i))
        if self.kind == "convolving":
            image = layers.Reshape((6, 6, 1))(layers.Dense(36)(i))
            inner = layers.Conv2D(4, 3, padding="same", activation="relu")(image)
            inner = layers.DepthwiseConv2D(2)(layers.MaxPooling2D(2)(inner))
            inner = layers.Flatten()(layers.AveragePooling2D(2)(inner))
        outputs = layers.Dense(3, "softmax", name="a")(inner)
        if self.kind == "two":
            outputs = [outputs, layers.Dense(3, "softmax", name="b")(inner)]
        if self.kind == "counting":
            outputs = Seen()(outputs)
        return keras.Model(i, outputs)

    kind, same = "dense", False

    @property
    def loss(self) -> Any:  # type: ignore[override]
        """Of each output."""
        name = "sparse_categorical_crossentropy"
        return [name, name] if self.kind == "two" else name

    @property
    def loss_weights(self) -> Any:  # type: ignore[override]
        """Of two outputs."""
        return [1.0, 0.5] if self.kind == "two" else None

    @property
    def metrics(self) -> Any:  # type: ignore[override]
        """Of each output."""
        return ["accuracy"] if self.kind != "two" else [["accuracy"], ["accuracy"]]

    def dataset(self) -> Examples:
        rng = np.random.default_rng(0)
        shape = (EXAMPLES, 2) if self.kind == "sequence" else EXAMPLES
        x, y = rng.normal(size=(EXAMPLES, 6)).astype("float32"), rng.integers(3, size=shape)
        if self.same:
            x, y = x[:1].repeat(EXAMPLES, 0), y[:1].repeat(EXAMPLES, 0)
        return Examples(x, [y, y] if self.kind == "two" else y)

    def validation(self) -> Examples | None:
        if self.kind not in ("dense", "convolving"):
            return None
        x, y = self.dataset()
        return Examples(x[:7], y[:7])

    def sample_weights(self) -> Any:
        return np.full(EXAMPLES, 0.3) if self.kind == "weighted" else None

    def test(self) -> Examples:
        return self.dataset()


def named(kind: str, same: bool) -> str:
    """The name by which there is such a task."""
    return user_code.register_local_class(
        type(f"{kind}_{same}", (Toy,), {"kind": kind, "same": same})
    )


def outcomes(engine: str, cases: dict[str, tuple[str, dict[str, Any], bool]]) -> dict[str, Any]:
    """ "CASE/NAME" -> array or number."""
    found: dict[str, Any] = {}
    for case, (kind, training, same) in cases.items():
        tables = {
            "task": {"name": named(kind, same), "clients": 1},
            "partition": {"examples_per_client": FEWER.get(case, EXAMPLES)},
            "training": {
                **{"optimizer": "sgd", "learning_rate": 0.1, "epochs": 3, "batch_size": EXAMPLES},
                **training,
                **({"engine": "jax"} if engine == "jax" else {}),
            },
        }
        trainer = make_trainer(Plan.of(Experiment.model_validate(tables), "delta"))
        rng = np.random.default_rng(1)  # each engine's initial weights are its own
        base = {
            name: rng.normal(size=array.shape).astype(array.dtype)
            if name.startswith("trainable")
            else array
            for name, array in trainer.initial().items()
        }
        trained = trainer.train(base, Job("0", 1))
        assert all(type(array) is np.ndarray for array in trained.tensors.values())
        found |= {f"{case}/{name}": array for name, array in trained.tensors.items()}
        found |= {f"{case}/metrics/{name}": value for name, value in trained.metrics.items()}
        if case in EVALUATED:
            for name, value in trainer.evaluate(trained.tensors)[0].items():
                found[f"{case}/evaluated/{name}"] = value
    return found


def plan_of(
    engine: str, algorithm: str, optimizer: str, clients: int = 1, kind: str = "dense"
) -> Plan:
    """The Toy's, with an algorithm and an optimizer of those above."""
    own = {"algorithm": user_code.register_local_class(Near), "keep_state": True}
    asks, training, weights = ALGORITHMS.get(algorithm, (None, own, {}))
    name = named(kind, optimizer == "short batches")
    tables = {
        "task": {"name": name, "clients": clients},
        "training": {
            **{"optimizer": "sgd", "learning_rate": 0.1, "epochs": 3, "batch_size": EXAMPLES},
            **OPTIMIZERS[optimizer],
            **training,
            **({"engine": "jax", "lanes": 4} if engine == "jax" else {}),
        },
        **({"weights": weights} if weights else {}),
        "evaluation": {"by_client": algorithm in ("ditto", "fedrep")},
    }
    return Plan.of(Experiment.model_validate(tables), "delta", asks)


def begin_of(trainer: Any, seed: int = 1) -> dict[str, Any]:
    """A model, and what strategies send with it."""
    rng = np.random.default_rng(seed)  # each engine's initial weights are its own
    arrays = {n: rng.normal(size=a.shape).astype(a.dtype) for n, a in trainer.initial().items()}
    control = {f"control/{i}": a * 0.1 for i, a in enumerate(arrays.values())}
    return {**arrays, **control, "feddyn/alpha": np.array(0.3)}


def turns_of_algorithms(engine: str) -> dict[str, Any]:
    """ "ALGORITHM, OPTIMIZER/NAME" -> array or number: two turns, from what the first left."""
    found: dict[str, Any] = {}
    for algorithm, optimizer in PAIRS:
        trainer = make_trainer(plan_of(engine, algorithm, optimizer))
        base = begin_of(trainer)
        first = trainer.train(base, Job("0", 1, state=HEAD if algorithm == "fedrep" else {}))
        second = trainer.train({**base, **first.tensors}, Job("0", 2, state=first.state))
        for turn, trained in (("1", first), ("2", second)):
            for part in ("tensors", "extra", "state", "metrics"):
                for name, value in getattr(trained, part).items():
                    if not name.startswith("optimizer"):  # each engine's has its own order
                        found[f"{algorithm}, {optimizer}/{turn}/{part}/{name}"] = value
    return found


class Near(Algorithm):
    """FedProx, with its term in the loss."""

    engines = ("tensorflow", "jax")

    def before(self, turn: Any) -> Any:
        """How many turns there have been."""
        return {"turns": [np.float32(len(turn.state or {}) / 2)]}

    def loss(self, model: Any, batch: Any, context: Any) -> Any:
        """The pull grows with the turns."""
        pairs = zip(context.weights, context.base, strict=True)
        pull = sum(keras_ops().sum((w - b) ** 2) for w, b in pairs)
        return context.task_loss(batch) + context["turns"][0] * pull

    def after(self, turn: Any, local: Any) -> After:
        """One more."""
        return After(keep={**(turn.state or {}), f"own/{turn.client}": np.zeros(1, np.float32)})


def keras_ops() -> Any:
    """Keras, once its engine is chosen."""
    from keras import ops

    return ops


class Far(Toy):
    """Labels that the model has no output for."""

    def dataset(self) -> Examples:
        x, y = super().dataset()
        return Examples(x, y + 2)


class Unmeasured(Toy):
    """No accuracy."""

    metrics = ()  # type: ignore[assignment]


def refusals() -> dict[str, str]:
    """What is said of tasks that would be trained, and not as they are meant."""
    found = {}
    for kind in (Far, Unmeasured):
        tables = {
            "experiment": {"target_accuracy": 0.9},
            "task": {"name": user_code.register_local_class(kind), "clients": 1},
            "training": {"engine": "jax"},
        }
        try:
            check(Experiment.model_validate(tables))
        except UserError as error:
            found[f"refused/{kind.__name__}"] = str(error)
    return found


def run_with(slots: int, folder: Path) -> str:
    """A hash of what a run under the virtual clock comes to."""
    tables = {
        "experiment": {"versions": 3},
        "task": {"name": "digits-lr", "clients": 9},
        "partition": {"kind": "dirichlet", "alpha": 1.0},
        "training": {"engine": "jax", "lanes": 2, "batch_size": 10, "optimizer": "sgd"},
        "participation": {"concurrency": 8},
        "aggregation": {"strategy": "fedbuff", "quorum": 4},
        "devices": {"delay": "exponential", "delay_s": 1.0},
    }
    with Display("test", quiet=True) as display:
        experiment = Experiment.model_validate(tables)
        run = RunContext(experiment, folder, clock="virtual")
        return str(run_here(run, display, Placement(slots=slots))["weights_sha256"])


class Large(Task):
    """A model of four megabytes."""

    def model(self) -> Any:
        import keras

        layers = [keras.layers.Dense(1000), keras.layers.Dense(2)]
        return keras.Sequential([keras.Input((1000,)), *layers])

    def dataset(self) -> Examples:
        return Examples(np.zeros((2, 1000), "f4"), np.array([0, 1]))

    test = dataset


def lanes_of(task: str, **more: Any) -> int:
    """How many clients train together if the experiment does not say it."""
    tables = {"task": {"name": task, "clients": 2}, "training": {"engine": "jax"}, **more}
    trainer: Any = make_trainer(Plan.of(Experiment.model_validate(tables), "delta"))
    return int(trainer.lanes)


def alone_and_together(algorithm: str) -> None:
    """A client's turns are the same whoever shares their steps."""
    trainer: Any = make_trainer(plan_of("jax", algorithm, "nesterov", 4, "dense"))
    base = begin_of(trainer)
    states: list[Any] = [{}, {}, {}, {}]
    for turn in (7, 8):
        jobs = [Job(str(client), turn, state=states[client]) for client in range(4)]
        order = (2, 0, 3, 1)
        together = trainer.train_many([(base, job) for job in jobs])
        others = trainer.train_many([(base, jobs[i]) for i in order])
        alone = trainer.train(base, jobs[2])
        for part in ("tensors", "extra", "state"):
            for name, array in getattr(together[2], part).items():
                assert (array == getattr(others[0], part)[name]).all(), name
                assert (array == getattr(alone, part)[name]).all(), name
                if part == "tensors":
                    assert (array != together[1].tensors[name]).any(), name
        states = [one.state for one in together]


def run_by_threads(slots: int, folder: Path) -> str:
    """A hash of what a deterministic cohort comes to, whose turns threads take in real time."""
    tables = {
        "experiment": {"versions": 3},
        "task": {"name": "digits-lr", "clients": 9},
        "partition": {"kind": "dirichlet", "alpha": 1.0},
        "training": {"engine": "jax", "lanes": 2, "batch_size": 10, "optimizer": "sgd"},
        "participation": {"mode": "cohort"},
        "aggregation": {"quorum": 9, "deterministic": True, "on_deadline": "extend"},
    }
    with Display("test", quiet=True) as display:
        experiment = Experiment.model_validate(tables)
        run = RunContext(experiment, folder)
        return str(run_here(run, display, Placement(slots=slots))["weights_sha256"])


class Broken(Toy):
    """One client's inputs are no numbers."""

    def dataset(self) -> Examples:
        x, y = super().dataset()
        x[5] = np.nan
        return Examples(x, y)


def one_fails_alone() -> dict[str, str]:
    """What becomes of each of four trainings that share a step, one of which cannot be done."""
    tables = {
        "task": {"name": user_code.register_local_class(Broken), "clients": 4},
        "training": {"engine": "jax", "lanes": 4},
    }
    trainer = make_slot_trainer(Plan.of(Experiment.model_validate(tables), "delta"))
    base = trainer.initial()

    def train(client: int) -> str:
        try:
            return str(trainer.train(base, Job(str(client), 1)).examples)
        except UserError as error:
            return str(error)

    with ThreadPoolExecutor(4) as threads:
        found = threads.map(train, range(4))
        return {f"broken/{client}": text for client, text in enumerate(found)}


if __name__ == "__main__":
    configure(1, sys.argv[1])
    what = sys.argv[3] if sys.argv[3:] else ""
    if what == "algorithms":
        values = turns_of_algorithms(sys.argv[1])
    else:
        values = outcomes(sys.argv[1], DEEPER if what == "deeper" else CASES)
    if sys.argv[1] == "jax" and what == "algorithms":
        for algorithm in TOGETHER:
            alone_and_together(algorithm)
    elif sys.argv[1] == "jax":
        for slots in (1, 3):
            values[f"slots/{slots}"] = run_with(slots, Path(sys.argv[2]).parent / f"run-{slots}")
        for slots in (2, 6):
            folder = Path(sys.argv[2]).parent / f"threads-{slots}"
            values[f"threads/{slots}"] = run_by_threads(slots, folder)
    if sys.argv[1] == "jax" and not what:
        values |= refusals()
        values |= one_fails_alone()
        values["lanes"] = [
            lanes_of("digits-lr"),
            lanes_of("digits-lr", partition={"kind": "quantity"}),
            lanes_of("digits-lr", devices={"stragglers": 0.5}),
            lanes_of(user_code.register_local_class(Large)),
        ]
        values["imported"] = [name for name in ("jax", "tensorflow") if name in sys.modules]
    np.savez(sys.argv[2], **{name.replace("/", "|"): value for name, value in values.items()})
