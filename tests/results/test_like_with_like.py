"""A table, a curve and a test compare a global, a personalised and a prototype method by client."""

from itertools import combinations

import numpy as np
import pytest

import fluffle as fl
from fluffle.report import tables
from fluffle.report.curves import band, by_updates, label_among
from fluffle.report.run_data import read_runs
from fluffle.report.series import series_of
from fluffle.sweeps.results import over_seeds, rows_of, settings_in, write_rows
from tests.methods.page import save_files

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.extras
nn = torch.nn


def clients(seed):
    """Clients of different size. Each has its own names for the classes."""
    x = torch.randn(180, 3, generator=torch.Generator().manual_seed(seed))
    return [
        torch.utils.data.TensorDataset(one, (one.argmax(1) + i) % 3)
        for i, one in enumerate(x.split([30, 50, 100]))
    ]


def chain():
    return nn.Sequential(nn.Linear(3, 8), nn.Linear(8, 3))


TEST = clients(1)
SETTINGS = {"mode": "cohort", "sampling_rate": 1.0, "versions": 4, "every_updates": 3, "slots": 1}
SETTINGS |= {"learning_rate": 0.1, "strategy": "fedavg", "progress": False}
METHODS = {
    "FedAvg": {},
    "Ditto": {"algorithm": "ditto", "algorithm_parameters": {"pull": 0.01}},
    "FedPer": {"weights.keep": ["1.*"]},
    "FedProto": {
        "strategy": "fedproto.py:Server",
        "aggregation.parameters": {"classes": 3, "features": 8},
        "algorithm": "fedproto.py:Client",
        "keep_state": True,
    },
}


def swept(folder, names, **keys):
    save_files(folder)
    task = fl.torch_task(chain, clients(0), TEST, metrics=["accuracy", "f1"])
    cases = {name: METHODS[name] for name in names}
    return fl.sweep({}, cases, task=task, code=folder, out=folder / "sweep", **SETTINGS | keys)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    return swept(tmp_path_factory.mktemp("methods"), METHODS, seeds=2)


def by_hand(run, name):
    """The mean over the clients, from their exported models."""
    from safetensors.torch import load_file

    model = chain()
    accuracies = []
    for client, (x, y) in enumerate(one.tensors for one in TEST):
        whose = None if name == "FedAvg" else client
        model.load_state_dict(load_file(run.export("safetensors", client=whose)))
        accuracies.append((model(x).argmax(1) == y).float().mean())
    return np.mean(accuracies)


def test_any_two_methods_have_one_figure_in_table_curve_and_test(sweep):
    runs = {name: sweep.runs[i :: len(METHODS)] for i, name in enumerate(METHODS)}
    wanted = {name: np.mean([by_hand(run, name) for run in runs[name]]) for name in METHODS}
    assert {row["case"]: row["accuracy"] for row in sweep.table_rows()} == pytest.approx(wanted)
    assert wanted["FedProto"] == pytest.approx(np.mean([run.accuracy for run in runs["FedProto"]]))
    # A curve has the own models right after their training, with the shared layers of that time.
    trained = np.mean([run.clients.personal_accuracy.mean() for run in runs["FedPer"]])
    drawn = wanted | {"FedPer": trained}
    for first, other in combinations(METHODS, 2):
        folders = [run.folder for run in runs[first] + runs[other]]
        both = pytest.approx([wanted[first], wanted[other]])
        rows = rows_of(folders)
        assert [row["accuracy"] for row in over_seeds(rows, settings_in(rows))] == both
        read = read_runs(folders)
        x_of, _ = by_updates(read)
        ends = [band(one, x_of, "accuracy").mean[-1] for one in series_of(read)]
        assert ends == pytest.approx([drawn[first], drawn[other]])
        ((_, difference, *_),) = tables.comparison(read).rows
        points = 100 * (wanted[other] - wanted[first])
        assert float(difference.value.split()[0]) == pytest.approx(points, abs=0.06)


def test_the_table_says_what_it_ranks(sweep, tmp_path):
    text = sweep.save_table(tmp_path / "table.md").read_text()
    assert "each client's model on that client's test examples" in text
    assert "global model by client" in text
    assert "**" in text


def test_a_metric_of_the_global_model_is_called_so_beside_own_models(sweep, tmp_path):
    columns = ["loss", "f1", "validation_loss", "versions"]
    text = sweep.save_table(tmp_path / "table.md", columns=columns).read_text()
    heads = {cell.strip().lower() for cell in text.split("|")}
    assert {"test loss", "global f1", "global validation loss", "versions"} <= heads
    read = read_runs([run.folder for run in sweep.runs])
    assert all("global" in name for name in tables._others(read) if "f1" in name.lower())
    assert "global" not in label_among(read_runs([sweep.runs[0].folder]), "f1")


def test_a_time_to_a_target_needs_the_whole_curve(sweep, tmp_path, caplog):
    assert [row["reached"] for row in sweep.table_rows(0.1)] == [None, 2, 2, 2]
    assert "evaluation.test = 'always'" in caplog.text
    whole = swept(tmp_path, ["FedAvg", "Ditto"], evaluation={"by_client": True, "test": "always"})
    for row, run, name in zip(
        whole.rows(0.3), whole, ["client_accuracy_mean", "personal_accuracy"], strict=True
    ):
        assert row["target_updates"] == run.history.updates_total[run.history[name] >= 0.3].min()


def test_unlike_results_are_not_ranked(sweep, tmp_path, caplog):
    runs = swept(tmp_path, ["FedAvg"], seeds=2).runs + sweep.runs[1::4]
    folders = [run.folder for run in runs]
    rows = rows_of(folders)
    assert "set evaluation.by_client = true" in caplog.text
    assert "**" not in write_rows(over_seeds(rows, settings_in(rows)), "markdown", None)
    assert tables.comparison(read_runs(folders)).rows[0][1].value == "not comparable"


def test_a_mean_of_some_clients_reaches_no_target_and_is_not_ranked(tmp_path):
    keys = {"sampling_rate": 0.33, "every_updates": 1}
    with pytest.warns(UserWarning, match="leave out up to 2 of the clients"):
        short = swept(tmp_path, ["Ditto", "FedPer"], versions=1, **keys)
    assert [(row["clients_left_out"], row["reached"]) for row in short.rows(0.01)] == [
        (2, None)
    ] * 2
    assert "**" not in short.save_table(tmp_path / "table.md").read_text()
    long = swept(tmp_path, ["Ditto", "FedPer"], versions=12, **keys)
    for row, run in zip(long.rows(0.01), long, strict=True):
        assert row["target_updates"] == run.updates.groupby("client").version.min().max()


def test_baselines_have_the_measure_of_their_table(tmp_path):
    both = swept(tmp_path, ["FedAvg", "Ditto"])
    fl.baselines(both.runs[0], turns=2)
    each = both.runs[0].clients
    wanted = [each[f"{kind}_accuracy"].mean() for kind in ("test", "pooled", "alone")]
    assert [row["accuracy"] for row in both.table_rows()[:3]] == pytest.approx(wanted)
