"""What ordinary papers need, each compared with a result that is computed without Fluffle."""

import itertools
import runpy
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.tasks.per_client_metrics import client_names

TORCH = pytest.param("torch", marks=pytest.mark.extras)
FRAMEWORKS = [pytest.param("keras", marks=pytest.mark.tensorflow), TORCH]
EXAMPLE = Path(__file__).parents[2] / "examples" / "anomalies.py"


def simulate(out, **keys):
    keys = {"strategy": "fedavg", "mode": "cohort", "versions": 2, "slots": 1} | keys
    return fl.run(out=out, clock="virtual", progress=False, **keys)


def pair(count, classes=3):
    x = np.random.default_rng(count).normal(size=(count, 4)).astype("float32")
    return x, x[:, :classes].argmax(axis=1)


def classifier(framework, outputs, train, test, **more):
    """Returns a task whose model gives logits."""
    if framework == "torch":
        torch = pytest.importorskip("torch")
        loss = torch.nn.BCEWithLogitsLoss() if outputs == 1 else None
        return fl.torch_task(torch.nn.Linear(4, outputs), train, test, loss=loss, **more)
    import keras

    losses = keras.losses
    loss = losses.BinaryCrossentropy if outputs == 1 else losses.SparseCategoricalCrossentropy
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(outputs)])
    model.compile(loss=loss(from_logits=True))
    return fl.keras_task(model, train, test, **more)


def logits(run, x, version="last"):
    kernel, bias = sorted(run.weights(version).values(), key=np.ndim, reverse=True)
    return x @ (kernel if len(kernel) == 4 else kernel.T) + bias


def confusion_matrix(y, predicted):
    classes = range(y.max() + 1)
    return np.array([[np.sum((y == a) & (predicted == b)) for b in classes] for a in classes])


def roc_auc_score(y, scores):
    return np.mean(scores[y == 1].reshape(-1, 1) > scores[y == 0].reshape(1, -1))


def batches(framework, examples):
    if framework == "torch":
        torch = pytest.importorskip("torch")
        data = torch.utils.data
        return data.DataLoader(data.TensorDataset(*map(torch.tensor, examples)), batch_size=8)
    import tensorflow as tf

    return tf.data.Dataset.from_tensor_slices(examples).batch(8)


# ---- validation examples


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("form", ["pair", "by client", "batches"])
def test_own_validation(framework, form, tmp_path):
    x, y = pair(25)
    own = (x, y) if form == "pair" else {"a": (x[:5], y[:5]), "b": (x[5:], y[5:])}
    if form == "batches":
        own = batches(framework, (x, y))
    task = classifier(framework, 3, {"a": pair(30), "b": pair(40)}, pair(20), validation=own)
    run = simulate(tmp_path, task=task)
    odds = np.exp(logits(run, x))
    loss = -np.log(odds[np.arange(25), y] / odds.sum(axis=1)).mean()
    assert run.summary["metrics"]["validation_loss"] == pytest.approx(loss, rel=1e-5)
    assert {*run.updates.examples} == {30, 40}


def test_validation_in_the_wrong_place(tmp_path):
    for make in (fl.keras_task, fl.torch_task):
        with pytest.raises(fl.UserError, match=r"fl.run\(…, validation=0.2\)"):
            make(list, pair(9), pair(8), validation=0.2)
        with pytest.raises(fl.UserError, match="Did you mean validation="):
            make(list, pair(9), pair(8), validation_data=pair(7))
    for key in ("validation", "task.validation", "validation_data"):
        with pytest.raises(fl.UserError, match="as validation= to keras_task"):
            simulate(tmp_path, **{key: pair(7)})


@pytest.mark.tensorflow
def test_a_share_beside_own_validation(said):
    task = fl.keras_task(list, pair(9), pair(8), validation=pair(7))(1, PartitionTable(), 0)
    task.validation_share = 0.3
    assert (task.decided_on[0], len(task.client_indices("0"))) == ("validation", 9)
    assert "task.validation has no effect" in " ".join(said)


# ---- clients of training and test data

#: The clients of both parts, where a number stands for a list; the place of each client's tests;
#: and whether a line says so.
PAIRINGS = [
    ((1, 2, 3), 3, {"1": 0, "2": 1, "3": 2}, False),
    (("b", "a"), 2, {"b": 0, "a": 1}, False),
    ((0, 1, 2), 3, {"0": 0, "1": 1, "2": 2}, False),
    ((0, 1, 2), 2, {"0": 0, "1": 1}, False),
    ((0, 2), 3, {"0": 0, "2": 2}, False),
    ((2, 0, 1), 3, {"0": 0, "1": 1, "2": 2}, True),
    ((1, 2, 3), 2, {}, True),
    (("a", "b", "c"), 2, {}, False),
    (3, (1, 2, 3), {"0": 0, "1": 1, "2": 2}, True),
    (2, (2, 3), {}, False),
    (3, (2,), {"2": 0}, False),
    ((1, 2, 3), (3, 2), {"3": 0, "2": 1}, False),
    (2, 2, {"0": 0, "1": 1}, False),
]


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize(("train", "test", "places", "says"), PAIRINGS)
def test_pairing(framework, train, test, places, says, said):
    def parts(clients):
        each = (batches(framework, pair(count)) for count in itertools.count(3))
        is_list = isinstance(clients, int)
        return (
            [*itertools.islice(each, clients)]
            if is_list
            else dict(zip(clients, each, strict=False))
        )

    made = fl.torch_task if framework == "torch" else fl.keras_task
    task = made(list, parts(train), parts(test))(9, PartitionTable(kind="natural"), 0)
    sizes = {name: np.sum(task.test_owners() == k) for k, name in enumerate(client_names(task))}
    assert {name: size - 3 for name, size in sizes.items() if size} == places
    assert ("is a list" in " ".join(said)) == says


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_empty_client_keeps_its_place(framework):
    made = fl.torch_task if framework == "torch" else fl.keras_task
    tests = [batches(framework, pair(count)) for count in (3, 4, 5)]
    task = made(list, {1: pair(9), 2: pair(0), 3: pair(8)}, tests)
    owners = task(2, PartitionTable(kind="natural"), 0).test_owners()
    assert owners.tolist() == [0] * 3 + [-1] * 4 + [1] * 5


# ---- the learning rate


class Rates(fl.ArrayTask):
    """The weight is the sum of the rates."""

    def weights(self):
        return {"w": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(10)

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + self.training.learning_rate}, 10, {"loss": 1.0}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}


def test_a_rate_function_continues(tmp_path):
    def rate(version):
        return version / (7 + version)

    for versions in (3, 70):
        run = simulate(tmp_path, task=Rates, clients=1, versions=versions, learning_rate=rate)
        assert run.model["w"][0] == pytest.approx(sum(map(rate, range(versions))), rel=1e-6)
    with pytest.raises(fl.UserError, match="version_schedule"):
        simulate(tmp_path, task=Rates, clients=1, versions=80, learning_rate=lambda t: t / 8)


def test_the_most_rates_fit_into_a_message(tmp_path):
    keys = {"task": Rates, "clients": 1, "learning_rate": lambda t: 1 / (1 + t)}
    with pytest.raises(fl.UserError, match=r"only its first ([\d,]+) rates") as refusal:
        simulate(tmp_path, versions=10**9, **keys)
    most = int(str(refusal.value).split(" first ")[1].split()[0].replace(",", ""))
    run = fl.run(out=tmp_path, versions=most, target_value=1.0, best_by="lowest loss", **keys)
    assert (run.status, most > 3000) == ("finished", True)


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_rate_function_as_a_plain_loop(framework, tmp_path):
    x, y = pair(20)
    rates = [0.5, 0.05, 0.8]
    keys = {"optimizer": "sgd", "validation": 0, "clients": 1, "keep_versions": 9}
    task = classifier(framework, 3, (x, y), pair(9))
    run = simulate(tmp_path, task=task, versions=3, learning_rate=rates.__getitem__, **keys)
    kernel, bias = sorted(run.weights(0).values(), key=np.ndim, reverse=True)
    kernel = kernel if framework == "keras" else kernel.T
    for rate in rates:
        odds = np.exp(x @ kernel + bias)
        error = (odds / odds.sum(axis=1, keepdims=True) - np.eye(3)[y]) / 20
        kernel, bias = kernel - rate * x.T @ error, bias - rate * error.sum(axis=0)
    assert logits(run, x) == pytest.approx(x @ kernel + bias, abs=1e-5)


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"version_schedule": abs}, "pass fl.run the argument learning_rate=lambda"),
        ({"learning_rate": lambda t: 1 / t}, r"learning_rate\(0\) failed"),
        ({"training": {"learning_rate": lambda t: 0.5 - t}}, r"learning_rate\(1\) returned -0.5"),
        ({"learning_rate": lambda t: 0}, "0 for every version"),
        ({"learning_rate": abs, "version_schedule": {"kind": "constant"}}, "version_schedule=None"),
        ({"version_schedule": {"kind": "listed", "factors": "1, 2"}}, "spaces between"),
    ],
)
def test_wrong_rates(keys, cause, tmp_path):
    with pytest.raises(fl.UserError, match=cause):
        simulate(tmp_path, task=Rates, **keys)


@pytest.mark.tensorflow
def test_a_schedule_of_keras_counts_steps(tmp_path):
    import keras

    with pytest.raises(fl.UserError, match="over steps"):
        simulate(tmp_path, learning_rate=keras.optimizers.schedules.CosineDecay(0.1, 100))


# ---- the confusion matrix


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("outputs", [1, 3])
def test_confusion_matrix(framework, outputs, tmp_path):
    x, y = pair(60, max(2, outputs))
    task = classifier(framework, outputs, pair(50, max(2, outputs)), (x, y))
    run = simulate(tmp_path, task=task, clients=2, learning_rate=0.3, keep_versions=9)
    classifier(framework, 2, pair(9, 2), pair(8, 2))  # a newer task of the same name
    for version in ("last", 0):
        scores = logits(run, x, version)
        predicted = scores.argmax(axis=1) if outputs > 1 else scores[:, 0] > 0
        assert (
            run.confusion_matrix(version).values.tolist() == confusion_matrix(y, predicted).tolist()
        )


def test_no_confusion_matrix(tmp_path):
    with pytest.raises(fl.UserError, match="no confusion matrix: an ArrayTask"):
        simulate(tmp_path, task=Rates, clients=1).confusion_matrix()


@pytest.mark.slow
@pytest.mark.extras
def test_the_remedies_for_an_unknown_threshold(tmp_path):
    torch = pytest.importorskip("torch")
    x, y = pair(60, 2)
    y = y[:, None]

    def dice(outputs, y):
        return -2 * (outputs.sigmoid() * y).sum() / (outputs.sigmoid() + y).sum()

    def train(name, **more):
        model = torch.nn.Linear(4, 1)
        task = fl.torch_task(model, (x[:40], y[:40]), (x[40:], y[40:]), loss=dice, **more)
        return simulate(tmp_path / name, task=task, clients=2)

    with pytest.raises(fl.UserError, match=r"outputs='logit'.* use run\.model"):
        train("unknown").confusion_matrix()
    with pytest.raises(fl.UserError, match="outputs='logit'"):
        train("f1", metrics=["f1"])
    run = train("stated", metrics=["f1"], outputs="logit")
    expected = confusion_matrix(y[40:], logits(run, x[40:]) > 0)
    assert run.confusion_matrix().values.tolist() == expected.tolist()


# ---- some of the clients in each round


def test_the_remedy_for_concurrency_keeps_the_rounds(tmp_path):
    with pytest.warns(UserWarning, match=r"'cohort': use participation\.sampling_rate instead"):
        simulate(tmp_path / "all", task=Rates, clients=4, concurrency=2)
    run = simulate(tmp_path / "half", task=Rates, clients=4, sampling_rate=0.5)
    assert run.summary["updates_counted"] == 2 * 2


# ---- anomaly detection


@pytest.mark.slow
@pytest.mark.extras
def test_the_example_of_anomalies(tmp_path, said):
    torch = pytest.importorskip("torch")
    run = simulate(tmp_path, task=f"{EXAMPLE}:Traffic", clients=4, versions=12, learning_rate=0.02)
    x, y = runpy.run_path(str(EXAMPLE))["rows"](400, 0.2, 2)
    errors = ((run.model(torch.tensor(x)).detach().numpy() - x) ** 2).mean(axis=1)
    assert run.summary["metrics"]["auc"] == pytest.approx(roc_auc_score(y, errors), abs=1e-4)
    assert run.summary["metrics"]["auc"] > 0.9
    with pytest.raises(fl.UserError, match="from which value on"):
        run.confusion_matrix()


@pytest.mark.nightly
@pytest.mark.tensorflow
@pytest.mark.parametrize("loss", ["mae", lambda y, errors: errors], ids=["mae", "function"])
def test_anomalies_with_keras(loss, tmp_path):
    import keras

    rows = runpy.run_path(str(EXAMPLE))["rows"]
    inputs = keras.Input((10,))
    rebuilt = keras.layers.Dense(10)(keras.layers.Dense(2)(inputs))
    model = keras.Model(inputs, keras.ops.mean((rebuilt - inputs) ** 2, axis=1, keepdims=True))
    model.compile(loss=loss)
    x, y = rows(200, 0.2, 2)
    run = simulate(
        tmp_path, task=fl.keras_task(model, rows(200, 0, 1), (x, y), metrics=["auc"]), clients=2
    )
    errors = np.asarray(run.model(x))
    assert run.summary["metrics"]["auc"] == pytest.approx(roc_auc_score(y, errors), abs=1e-4)
