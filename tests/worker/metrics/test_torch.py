"""Metrics over all examples on PyTorch."""

import math
import warnings

import pytest

torch = pytest.importorskip("torch")
sklearn = pytest.importorskip("sklearn.metrics")
torchmetrics = pytest.importorskip("torchmetrics")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402

import fluffle as fl  # noqa: E402

pytestmark = pytest.mark.extras

QUICK = {"clock": "virtual", "slots": 1, "progress": False, "versions": 1, "validation": 0.0}


def patients(count, seed):
    """One in ten is ill, and the ill come last."""
    y = (torch.arange(count) >= 0.9 * count).long()
    return torch.randn(count, 2, generator=torch.Generator().manual_seed(seed)) + y[:, None], y


def run_of(task, folder, **keys):
    """Returns the run and its warnings."""
    with warnings.catch_warnings(record=True, action="always") as heard:
        run = fl.run(task=task, out=folder, **QUICK, **keys)
    return run, "\n".join(str(warning.message) for warning in heard)


def test_metrics_are_those_of_all_examples_also_for_each_client(tmp_path):
    def auc(outputs, y):
        return sklearn.roc_auc_score(y, outputs.softmax(1)[:, 1])

    train = {"north": patients(40, 0), "south": patients(40, 1)}
    test = {"south": patients(200, 2), "north": patients(100, 3)}
    metrics = ["accuracy", "auc", "f1", fl.over_all(auc, "own")]
    task = fl.torch_task(lambda: nn.Linear(2, 2), train, test, metrics=metrics)
    run, said = run_of(task, tmp_path, best_by="auc")
    assert "one class" not in said
    x, y = map(torch.cat, zip(*test.values(), strict=True))
    outputs = run.model(x).detach()
    found = run.summary["metrics"]
    assert [found["auc"], found["own"]] == pytest.approx([auc(outputs, y)] * 2, abs=1e-3)
    assert found["f1"] == pytest.approx(sklearn.f1_score(y, outputs.argmax(1)))
    clients = run.clients.set_index("name")
    assert clients.loc["north", "test_auc"] == pytest.approx(auc(outputs[200:], y[200:]), abs=2e-3)
    assert "train_accuracy" in clients
    assert "train_auc" not in clients


def test_an_object_is_copied_and_a_function_of_scikit_learn_gets_its_order(tmp_path):
    x, y = patients(100, 0)
    rmse = torchmetrics.MeanSquaredError(squared=False)
    rmse.update(torch.tensor([3.0]), torch.tensor([0.0]))  # the user has used it
    metrics = {"rmse": rmse, "r2": fl.over_all(sklearn.r2_score)}
    pair = x, y.float()[:, None]
    task = fl.torch_task(lambda: nn.Linear(2, 1), pair, pair, loss=nn.MSELoss(), metrics=metrics)
    run, _ = run_of(task, tmp_path, clients=2)
    found = run.summary["metrics"]
    assert found["rmse"] == pytest.approx(math.sqrt(found["loss"]), rel=1e-5)
    assert found["r2"] == pytest.approx(sklearn.r2_score(y, run.model(x).detach()), rel=1e-4)
    assert rmse.compute() == 3
    last = run.updates.iloc[-1]
    assert last["train_rmse"] == pytest.approx(math.sqrt(last["train_loss"]), rel=1e-5)


@pytest.mark.parametrize("holder", [list, torchmetrics.MetricCollection])
def test_objects_of_torchmetrics_give_the_figures_of_scikit_learn(tmp_path, holder):
    kinds = torchmetrics.AUROC, torchmetrics.F1Score, torchmetrics.Recall
    metrics = holder([kind("multiclass", num_classes=2, average="macro") for kind in kinds])
    x, y = patients(200, 1)
    task = fl.torch_task(lambda: nn.Linear(2, 2), patients(40, 0), (x, y), metrics=metrics)
    run, _ = run_of(task, tmp_path, clients=2)
    outputs = run.model(x).detach()
    expected = [
        sklearn.roc_auc_score(y, outputs.softmax(1)[:, 1]),
        sklearn.f1_score(y, outputs.argmax(1), average="macro"),
        sklearn.recall_score(y, outputs.argmax(1), average="macro"),
    ]
    names = ["multiclass_auroc", "multiclass_f1_score", "multiclass_recall"]
    names = names if holder is list else [*metrics.keys()]
    assert [run.summary["metrics"][name] for name in names] == pytest.approx(expected, abs=1e-3)


def test_lines_name_a_function_that_is_no_mean_and_an_accuracy_that_misleads(tmp_path, said):
    def finds_nobody():
        layer = nn.Linear(2, 2)
        layer.weight.data.zero_()
        layer.bias.data = torch.tensor([3.0, 0.0])
        return layer

    metrics = {
        "accuracy": lambda outputs, y: (outputs.argmax(1) == y).float().mean(),
        "f1": lambda outputs, y: sklearn.f1_score(y, outputs.argmax(1), zero_division=0),
    }
    task = fl.torch_task(finds_nobody, patients(40, 0), patients(400, 1), metrics=metrics)
    _, warned = run_of(task, tmp_path, clients=1)
    assert "the metric f1 changes with the batch size" in warned
    assert "the metric accuracy" not in warned
    assert "one class has 90% of the test examples" in str(said)


@pytest.mark.parametrize("shift", [0, 1])
def test_the_perplexity_follows_the_layout_of_an_own_loss(tmp_path, shift):
    def loss(outputs, y):
        return cross_entropy(outputs[:, : 8 - shift].flatten(0, 1), y[:, shift:].flatten())

    tokens = torch.randint(8, (40, 8), generator=torch.Generator().manual_seed(0))
    pair = tokens, tokens.masked_fill(torch.arange(8) > 1 + torch.arange(40)[:, None] // 6, -100)
    stated = {"outputs": ("tokens", "next_tokens")[shift], "metrics": ["perplexity"]}
    stated["batch_weight"] = lambda batch: (batch[1][:, shift:] != -100).sum()
    task = fl.torch_task(lambda: nn.Embedding(8, 8), pair, pair, loss=loss, **stated)
    run, _ = run_of(task, tmp_path, clients=1)
    expected = loss(run.model(tokens), pair[1]).exp().item()
    assert run.summary["metrics"]["perplexity"] == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("metrics", "said"),
    [
        (["recal"], "Did you mean 'recall'"),
        (["auc", "f1"], "the metric f1 does not fit this task: state outputs="),
        ({"odd": lambda outputs, y: 1 / 0}, "the metric odd failed: .*ZeroDivisionError"),
        ({"rmse": torchmetrics.MeanSquaredError}, "metrics must have names, functions or objects"),
    ],
)
def test_a_mistake_names_the_metric(tmp_path, metrics, said):
    def loss(outputs, y):
        return ((outputs[:, 0] - y) ** 2).mean()

    pair = patients(20, 0)
    task = fl.torch_task(lambda: nn.Linear(2, 1), pair, pair, loss=loss, metrics=metrics)
    with pytest.raises(fl.UserError, match=said):
        run_of(task, tmp_path, clients=1)


def test_the_advice_for_a_dominant_class_lets_the_balanced_accuracy_decide(tmp_path, said):
    data = lambda: nn.Linear(2, 2), patients(40, 0), patients(100, 1)
    run_of(fl.torch_task(*data), tmp_path / "a", clients=1)
    assert "add 'balanced_accuracy' to the task's metrics, and set experiment.best_by" in str(said)
    said.clear()
    task = fl.torch_task(*data, metrics=["accuracy", "balanced_accuracy"])
    run, _ = run_of(task, tmp_path / "b", clients=1, best_by="balanced_accuracy")
    assert "one class has" not in str(said)
    x, y = data[2]
    expected = sklearn.balanced_accuracy_score(y, run.model(x).argmax(1))
    assert run.summary["metrics"]["balanced_accuracy"] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("are_ratings", "metrics", "has_line"),
    [(True, None, True), (True, [], False), (True, ["accuracy"], False), (False, None, False)],
)
def test_a_line_names_the_default_accuracy_of_ratings(
    tmp_path, said, are_ratings, metrics, has_line
):
    x, y = patients(40, 0)
    pair = x, x[:, 0].sigmoid() if are_ratings else y.float()
    loss = nn.BCEWithLogitsLoss()
    task = fl.torch_task(lambda: nn.Linear(2, 1), pair, pair, loss=loss, metrics=metrics)
    run, _ = run_of(task, tmp_path, clients=1)
    assert sum("metrics=[]" in line for line in said) == has_line
    assert (run.accuracy is None) == (metrics == [])


def test_a_metric_that_fails_names_the_examples(tmp_path):
    def tens(outputs, y):
        return len(y.view(-1, 10))

    def task(tests):
        data = patients(40, 0), patients(tests, 1)
        return fl.torch_task(lambda: nn.Linear(2, 2), *data, metrics=[fl.over_all(tens)])

    with pytest.raises(fl.UserError, match=r"^test\(\): the metric tens failed"):
        run_of(task(21), tmp_path / "a", clients=1)
    with pytest.raises(fl.UserError, match=r"4 validation examples .* task.validation = 0.* tens"):
        fl.run(task=task(20), out=tmp_path / "b", clients=1, **QUICK | {"validation": 0.1})
    assert run_of(task(20), tmp_path / "c", clients=1)[0].summary["metrics"]["tens"] == 2
