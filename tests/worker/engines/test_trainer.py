"""The compiled trainer, held against Keras's own training and against its promises."""

import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan, Tensors, UserError, tensors_sha256
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks.built_in.keras_tasks import MnistCnn
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import Job
from tests.marks import nightly_case

configure(2)

import keras  # noqa: E402
import tensorflow as tf  # noqa: E402
from keras import layers  # noqa: E402

from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer  # noqa: E402

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

EXAMPLES = 120


class Blobs(Task):
    """Three classes around three points, and a model with everything that has state."""

    def model(self) -> keras.Model:
        return keras.Sequential(
            [
                keras.Input((6,)),
                layers.Dense(8, activation="relu", use_bias=False, kernel_regularizer="l2"),
                layers.BatchNormalization(),
                layers.Dense(3, activation="softmax", kernel_constraint="non_neg"),
            ]
        )

    def dataset(self) -> Examples:
        rng = np.random.default_rng(0)
        y = rng.integers(3, size=EXAMPLES)
        x = 100 + 50 * np.eye(6)[y] + rng.normal(0, 20, (EXAMPLES, 6))
        return Examples(x.astype(np.uint8), y.astype(np.uint8))

    def test(self) -> Examples:
        return self.dataset()

    def preprocess(self, x: Any) -> Any:
        return tf.cast(x, tf.float32) / 255


class Noisy(Blobs):
    def model(self) -> keras.Model:
        return keras.Sequential(
            [
                keras.Input((6,)),
                layers.GaussianNoise(0.1),
                layers.Dense(32, activation="relu"),
                layers.BatchNormalization(),
                layers.Dropout(0.5),
                layers.Dense(3, activation="softmax"),
            ]
        )


class Convolved(Noisy):
    def model(self) -> keras.Model:
        return keras.Sequential(
            [
                keras.Input((6,)),
                layers.Reshape((6, 1)),
                layers.Conv1D(4, 3),
                layers.Dropout(0.5),
                layers.Flatten(),
                layers.Dense(3, activation="softmax"),
            ]
        )


class Decorated(layers.Dense):
    @tf.function(autograph=False)
    def call(self, inputs: Any) -> Any:
        return super().call(inputs)


class Nested(Noisy):
    """Calls of functions inside the model: a recurrent loop, and a user's own ``tf.function``."""

    def model(self) -> keras.Model:
        return keras.Sequential(
            [
                keras.Input((6,)),
                layers.Reshape((3, 2)),
                layers.GRU(4, dropout=0.1),
                Decorated(3, activation="softmax"),
            ]
        )


class Ones(Blobs):
    """The mean prediction of a linear model on ones: the gradient of every parameter is 1."""

    metrics = ()

    @staticmethod
    def loss(y: Any, predicted: Any) -> Any:
        return predicted[:, 0]

    def model(self) -> keras.Model:
        return keras.Sequential([keras.Input((6,)), layers.Dense(1)])

    def dataset(self) -> Examples:
        return Examples(np.ones((EXAMPLES, 6), np.uint8), np.zeros(EXAMPLES, np.uint8))

    def preprocess(self, x: Any) -> Any:
        return tf.cast(x, tf.float32)


class OneHot(Ones):
    """As ``Ones``, with one weight for each example: its gradient is 1 where the example is."""

    def model(self) -> keras.Model:
        return keras.Sequential([keras.Input((EXAMPLES,)), layers.Dense(1)])

    def dataset(self) -> Examples:
        return Examples(np.eye(EXAMPLES, dtype=np.uint8), np.zeros(EXAMPLES, np.uint8))


class Counting(layers.Layer):
    """Holds an integer weight that training does not touch, and one that it counts in."""

    def build(self, shape: Any) -> None:
        self.kept = self.add_weight(
            shape=(2,), dtype="int32", initializer="ones", trainable=False, autocast=False
        )
        self.steps = self.add_weight(
            shape=(), dtype="int32", initializer="zeros", trainable=False, autocast=False
        )

    def call(self, inputs: Any, training: bool = False) -> Any:
        if training:
            self.steps.assign(self.steps + 1)
        return inputs


class Counted(Blobs):
    def model(self) -> keras.Model:
        frozen = layers.Dense(4, trainable=False)
        return keras.Sequential([keras.Input((6,)), Counting(), frozen, layers.Dense(3, "softmax")])


class Uneven(Noisy):
    """Client k holds the first k examples; client 0 has none."""

    def client_indices(self, client: str) -> NDArray[np.int32]:
        return np.arange(int(client), dtype=np.int32)


def plan(task: type[Task], clients: int = 4, evaluate: int | None = None, **training: Any) -> Plan:
    tables = {
        "task": {"name": register_local_class(task), "clients": clients},
        "training": training,
        "evaluation": {"examples": evaluate, "test": "always"},
    }
    return Plan.of(Experiment.model_validate(tables), "delta")


def load(model: keras.Model, weights: Tensors) -> None:
    variables = [*model.trainable_weights, *model.non_trainable_weights]
    for variable, value in zip(variables, weights.values(), strict=True):
        variable.assign(value)


def test_initial_weights_depend_on_the_seed_alone_and_leave_the_generators_as_they_were() -> None:
    # Given generators in some state
    random.seed(1)
    before, numpy_before = random.random(), np.random.get_state()[1].tolist()
    random.seed(1)

    # When two trainers give their initial weights, one of them after having trained
    first, second = TensorFlowTrainer(plan(Noisy)), TensorFlowTrainer(plan(Noisy))
    second.train(first.initial(), Job("0", 0))

    # Then they are the same, named by group in the model's order, without seed generators
    assert tensors_sha256(first.initial()) == tensors_sha256(second.initial())
    assert list(first.initial()) == [
        *(f"trainable/{i}" for i in range(6)),
        *(f"non_trainable/{i}" for i in range(2)),
    ]
    # And another seed gives others, and nobody else's draws have changed
    other = TensorFlowTrainer(plan(Noisy).model_copy(update={"seed": 7}))
    assert tensors_sha256(other.initial()) != tensors_sha256(first.initial())
    assert random.random() == before
    assert np.random.get_state()[1].tolist() == numpy_before


@pytest.mark.parametrize(
    ("training", "optimizer"),
    [
        ({"optimizer": "sgd"}, lambda: keras.optimizers.SGD(0.05)),
        ({"optimizer": "sgd", "momentum": 0.9}, lambda: keras.optimizers.SGD(0.05, momentum=0.9)),
        (
            {"optimizer": "sgd", "momentum": 0.9, "nesterov": True},
            lambda: keras.optimizers.SGD(0.05, momentum=0.9, nesterov=True),
        ),
        ({"optimizer": "Adam"}, lambda: keras.optimizers.Adam(0.05)),
        ({"optimizer": "rmsprop"}, lambda: keras.optimizers.RMSprop(0.05)),
        ({"optimizer": "adagrad"}, lambda: keras.optimizers.Adagrad(0.05)),
        ({"optimizer": "nadam"}, lambda: keras.optimizers.Nadam(0.05)),
    ],
)
def test_training_equals_keras_with_every_kind_of_optimizer(
    training: dict[str, Any], optimizer: Any
) -> None:
    # Given whole-client batches, so that the shuffle does not matter, and 5 epochs
    trainer = TensorFlowTrainer(
        plan(Blobs, batch_size=30, epochs=5, learning_rate=0.05, **training)
    )
    base = trainer.initial()

    # When a client trains, after others did: their optimizer state must not show
    trainer.train(base, Job("0", 0))
    trained = trainer.train(base, Job("2", 1))

    # Then it has what Keras's own training gives: batch statistics, regularisers, constraints
    task = load_task(plan(Blobs))
    model = task.model()
    load(model, base)
    model.compile(optimizer=optimizer(), loss=task.loss, metrics=["accuracy"], run_eagerly=True)
    mine = task.client_indices("2")
    x, y = np.asarray(task.preprocess(task.dataset().x[mine])), task.dataset().y[mine]
    history = model.fit(x, y, epochs=5, batch_size=30, verbose=0).history
    expected = [*model.trainable_weights, *model.non_trainable_weights]
    for got, wanted in zip(trained.tensors.values(), expected, strict=True):
        np.testing.assert_allclose(got, wanted.numpy(), rtol=2e-4, atol=2e-5)
    assert trained.examples == 30
    assert trained.metrics == pytest.approx({k: v[-1] for k, v in history.items()}, rel=1e-3)


@pytest.mark.parametrize(("size", "batch_size", "steps"), [(7, 4, 2), (3, 4, 1), (8, 4, 2)])
def test_the_last_batch_keeps_its_true_shape(
    monkeypatch: pytest.MonkeyPatch, size: int, batch_size: int, steps: int
) -> None:
    # Given a model whose every gradient is 1, and a client that batches do not divide
    monkeypatch.setattr(Ones, "client_indices", Uneven.client_indices)
    training = {"batch_size": batch_size, "epochs": 3, "optimizer": "sgd", "learning_rate": 0.5}
    trainer = TensorFlowTrainer(plan(Ones, **training))
    base = trainer.initial()

    # When it trains
    trained = trainer.train(base, Job(str(size), 0)).tensors

    # Then each step took the whole rate from weights and bias: a padded batch would take less
    for name, array in trained.items():
        np.testing.assert_allclose(base[name] - array, 0.5 * 3 * steps, rtol=1e-5)


@pytest.mark.parametrize(("size", "steps"), [(7, 5), (7, 4), (3, 5), (30, 5), (20, 5), (1, 1)])
def test_every_client_takes_as_many_steps_as_the_plan_says(
    monkeypatch: pytest.MonkeyPatch, size: int, steps: int
) -> None:
    # Given a model whose every gradient is 1, and a client whose epochs are 1 to 8 batches of 4
    monkeypatch.setattr(Ones, "client_indices", Uneven.client_indices)
    trainer = TensorFlowTrainer(
        plan(Ones, batch_size=4, steps=steps, optimizer="sgd", learning_rate=0.5)
    )
    base = trainer.initial()

    # When it trains
    trained = trainer.train(base, Job(str(size), 0))

    # Then the model has moved by so many steps, and the update counts each example once
    for name, array in trained.tensors.items():
        np.testing.assert_allclose(base[name] - array, 0.5 * steps, rtol=1e-5)
    assert trained.examples == size


def test_steps_of_a_model_that_takes_whole_batches_alone_are_as_many(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Given a model that takes four examples at once, and a client of seven
    def model(self: Ones) -> keras.Model:
        return keras.Sequential([keras.Input(batch_shape=(4, 6)), layers.Dense(1)])

    monkeypatch.setattr(Ones, "model", model)
    monkeypatch.setattr(Ones, "client_indices", Uneven.client_indices)
    trainer = TensorFlowTrainer(
        plan(Ones, batch_size=4, steps=5, optimizer="sgd", learning_rate=0.5)
    )
    base = trainer.initial()

    # When it trains, then an epoch is one step, and there are five
    for name, array in trainer.train(base, Job("7", 0)).tensors.items():
        np.testing.assert_allclose(base[name] - array, 0.5 * 5, rtol=1e-5)


def test_steps_that_end_within_an_epoch_leave_the_others_of_it_out() -> None:
    # Given one weight for each example, and clients of 30
    trainer = TensorFlowTrainer(
        plan(OneHot, batch_size=5, steps=8, optimizer="sgd", learning_rate=1.0)
    )
    base = trainer.initial()

    # When client 1 of 4 takes eight steps of 5: six are an epoch
    moved = (base["trainable/0"] - trainer.train(base, Job("1", 0)).tensors["trainable/0"])[:, 0]

    # Then each of its examples has been used once, and ten of them twice
    used = np.rint(moved * 5).astype(int)
    np.testing.assert_allclose(moved, used / 5, atol=1e-5)
    assert sorted(used[30:60]) == [1] * 20 + [2] * 10
    assert not np.delete(used, np.arange(30, 60)).any()


def test_as_many_steps_as_epochs_have_give_the_same_bytes() -> None:
    # Given clients of 30 examples, in batches of 8
    by_epochs = TensorFlowTrainer(plan(Blobs, batch_size=8, epochs=3))
    by_steps = TensorFlowTrainer(plan(Blobs, batch_size=8, steps=12))

    # When one trains for three epochs, which are twelve steps
    base = by_epochs.initial()
    both = [trainer.train(base, Job("2", 5)).tensors for trainer in (by_epochs, by_steps)]

    # Then it does not matter which of them the plan counts
    assert tensors_sha256(both[0]) == tensors_sha256(both[1])


def test_an_epoch_visits_each_example_of_the_client_once_and_no_other() -> None:
    # Given one weight for each example
    trainer = TensorFlowTrainer(
        plan(OneHot, batch_size=5, epochs=2, optimizer="sgd", learning_rate=1.0)
    )
    base = trainer.initial()

    # When client 1 of 4 trains for two epochs in batches of 5
    moved = (base["trainable/0"] - trainer.train(base, Job("1", 0)).tensors["trainable/0"])[:, 0]

    # Then its examples have been used twice, a fifth of a step each time, and others never
    expected = np.zeros(EXAMPLES)
    expected[30:60] = 2 / 5
    np.testing.assert_allclose(moved, expected, atol=1e-5)


def test_integer_and_frozen_weights_survive() -> None:
    # Given a model with frozen weights and integers, one of which counts training steps
    trainer = TensorFlowTrainer(plan(Counted, batch_size=10, epochs=2))
    base = trainer.initial()
    base["non_trainable/0"] = np.array([2_000_000_011, -3], np.int32)

    # When a client of 30 examples trains
    tensors = trainer.train(base, Job("0", 0)).tensors

    # Then what is not trained is as it was, and the counter counted 6 steps
    assert {k: v.dtype for k, v in tensors.items()} == {k: v.dtype for k, v in base.items()}
    np.testing.assert_array_equal(tensors["non_trainable/0"], base["non_trainable/0"])
    assert tensors["non_trainable/1"] == 6
    np.testing.assert_array_equal(tensors["non_trainable/2"], base["non_trainable/2"])
    assert not np.array_equal(tensors["trainable/0"], base["trainable/0"])


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("task", "optimizer"),
    [
        *[(Noisy, "adam"), (Convolved, "rmsprop"), (Nested, "adam")],
        *(
            pytest.param(*pair, marks=pytest.mark.nightly)
            for pair in [(Noisy, "rmsprop"), (Convolved, "adam"), (Nested, "rmsprop")]
        ),
    ],
)
def test_the_same_turn_gives_the_same_bytes_in_any_thread_whatever_was_trained_before(
    task: type[Task], optimizer: str
) -> None:
    # Given three trainers of one plan
    settings = plan(task, batch_size=8, epochs=2, optimizer=optimizer)
    trainers = [TensorFlowTrainer(settings) for _ in range(3)]
    base = trainers[0].initial()
    found: dict[tuple[int, str, int], str] = {}

    # When each, in a thread of its own, trains and evaluates the same turns in another order
    def work(me: int) -> None:
        turns = [("0", 1), ("1", 1), ("0", 2), ("3", 0)]
        for client, turn in turns[me:] + turns[:me]:
            tensors = trainers[me].train(base, Job(client, turn)).tensors
            found[me, client, turn] = tensors_sha256(tensors)
            trainers[me].evaluate(tensors)

    threads = [threading.Thread(target=work, args=(me,)) for me in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    # Then a turn's bytes are the same everywhere, and no two turns have the same
    for client, turn in [("0", 1), ("1", 1), ("0", 2), ("3", 0)]:
        assert len({found[me, client, turn] for me in range(3)}) == 1
    assert len({digest for (me, _, _), digest in found.items() if me == 0}) == 4


@pytest.mark.parametrize(
    "training",
    [
        {"optimizer": "adam", "optimizer_state": "keep"},
        nightly_case(
            {"proximal_mu": 0.1, "version_schedule": {"kind": "step", "every": 1, "factor": 0.5}}
        ),
    ],
)
def test_trainers_of_one_plan_share_the_trace_but_no_variables(training: dict[str, Any]) -> None:
    # Given a task that says how often it is traced, and a trainer that has trained
    traces = []

    class Traced(Noisy):
        def preprocess(self, x: Any) -> Any:
            traces.append(1)
            return super().preprocess(x)

    first, second = (
        TensorFlowTrainer(plan(Traced, batch_size=4, epochs=40, **training)) for _ in range(2)
    )
    base, states = first.initial(), [{}, {}]

    def train(trainer: TensorFlowTrainer, client: int, found: list[Any]) -> None:
        for turn in range(3):
            trained = trainer.train(
                base, Job(str(client), turn, state=states[client], version=turn)
            )
            states[client] = trained.state
            found.append((tensors_sha256(trained.tensors), trained.metrics, len(trained.state)))

    alone: list[list[Any]] = [[], []]
    for client in range(2):
        train(first, client, alone[client])
    once, states = len(traces), [{}, {}]

    # When another trainer with the same plan trains at the same time as this one
    together: list[list[Any]] = [[], []]
    threads = [
        threading.Thread(target=train, args=(trainer, client, together[client]))
        for client, trainer in enumerate((first, second))
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    # Then nothing is traced again, and neither sees the other's weights or optimizer
    assert together == alone
    assert len(traces) == once


def test_a_trace_can_be_shared_from_the_moment_at_which_it_ends() -> None:
    # Given a thread that loses the processor just when it has traced
    first, second = (TensorFlowTrainer(plan(Noisy, batch_size=7)) for _ in range(2))
    base, job = first.initial(), Job("0", 0)
    meanwhile = []

    def let_second_train(frame: Any, event: str, _: Any) -> None:
        if event == "return" and frame.f_code is TensorFlowTrainer._training.func.__code__:
            with ThreadPoolExecutor() as other:
                meanwhile.append(other.submit(second.train, base, job))

    # When another thread begins its first training meanwhile
    sys.setprofile(let_second_train)
    try:
        trained = first.train(base, job)
    finally:
        sys.setprofile(None)

    # Then both train the same
    (other,) = meanwhile
    assert tensors_sha256(other.result().tensors) == tensors_sha256(trained.tensors)


def test_clients_of_any_size_share_one_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    # Given a task that says how often it is traced
    traces = []

    class Traced(Uneven):
        def preprocess(self, x: Any) -> Any:
            traces.append(1)
            return super().preprocess(x)

    trainer = TensorFlowTrainer(plan(Traced, batch_size=16))
    base = trainer.initial()
    trainer.train(base, Job("1", 0))
    once = len(traces)

    # When clients of many sizes train
    for size in range(2, 60):
        trainer.train(base, Job(str(size), size))

    # Then nothing has been traced again
    assert len(traces) == once


def test_what_cannot_be_trained_is_refused_and_says_why() -> None:
    trainer = TensorFlowTrainer(plan(Uneven))
    base = trainer.initial()
    with pytest.raises(ValueError, match="client 0 has no examples"):
        trainer.train(base, Job("0", 0))
    not_fit = r"do not fit the model of python:Uneven: trainable/1 \(.*\) is"
    with pytest.raises(ValueError, match=not_fit):
        trainer.train({**base, "trainable/1": np.zeros(5, np.float32)}, Job("3", 0))
    with pytest.raises(ValueError, match="non_trainable/1"):
        trainer.evaluate({k: v for k, v in base.items() if k != "non_trainable/1"})
    with pytest.raises(ValueError, match="trainable/0"):
        trainer.train({**base, "trainable/0": base["trainable/0"].astype(np.float64)}, Job("3", 0))
    blobs = TensorFlowTrainer(plan(Blobs))
    with pytest.raises(ValueError, match=r"there is no client '4'\. Clients are 0 to 3"):
        blobs.train(blobs.initial(), Job("4", 0))
    misspelt = TensorFlowTrainer(plan(Blobs, optimizer="adamant"))
    with pytest.raises(UserError, match="'adamant' must be sgd, adam"):
        misspelt.train(misspelt.initial(), Job("1", 0))
    known = plan(Blobs)
    with pytest.raises(UserError, match=r"no task 'nosuch': use one of .*mnist-cnn"):
        TensorFlowTrainer(
            known.model_copy(update={"task": known.task.model_copy(update={"name": "nosuch"})})
        )


@pytest.mark.parametrize("task", [Blobs, Convolved])
def test_an_evaluation_is_what_keras_evaluates(task: type[Task]) -> None:
    # Given trained weights
    trainer = TensorFlowTrainer(plan(task, batch_size=10, epochs=3))
    weights = trainer.train(trainer.initial(), Job("0", 0)).tensors

    # When they are evaluated
    metrics, examples = trainer.evaluate(weights)

    # Then loss, regularisers included, and accuracy are Keras's
    blobs = load_task(plan(task))
    model = blobs.model()
    load(model, weights)
    model.compile(loss=blobs.loss, metrics=["accuracy"], run_eagerly=True)
    x, y = blobs.test()
    expected = model.evaluate(
        np.asarray(blobs.preprocess(x)), y, batch_size=EXAMPLES, verbose=0, return_dict=True
    )
    assert metrics == pytest.approx(expected, rel=1e-5)
    assert examples == EXAMPLES
    # And as many examples as the plan says are used
    _, few = TensorFlowTrainer(plan(task, evaluate=50)).evaluate(weights)
    assert few == 50


def test_the_tasks_of_one_process_share_one_object() -> None:
    assert load_task(plan(Blobs)) is load_task(plan(Blobs, epochs=9))
    assert load_task(plan(Blobs)) is not load_task(plan(Blobs, clients=5))


def test_mnist_cnn_has_the_size_that_its_paper_gives() -> None:
    assert MnistCnn(1, PartitionTable(), 0).model().count_params() == 1_663_370
