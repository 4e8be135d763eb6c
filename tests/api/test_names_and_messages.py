"""A run uses the names that its user has given, and a healthy one looks healthy."""

import re
import warnings

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas.run_names import safe_name

NAMES = ["east", "2", "Zürich; 1=1"]


class Mean(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(100)

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 100, {"loss": 1.0}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}


class Named(Mean):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        zeros, owners = np.zeros((300, 1), "f"), np.arange(300) % 3
        self.data = fl.ClientData(zeros, zeros, owners=owners, clients=tuple(NAMES))

    def dataset(self):
        return self.data.examples

    def owners(self):
        return self.data.owners


class Failing(Named):
    def train(self, weights, client, rng, state):
        if client == "2":
            raise OSError("no disk")
        return super().train(weights, client, rng, state)


def simulate(folder, task=Mean, **keys):
    keys = {"clients": 3, "versions": 2, "clock": "virtual"} | keys
    keys |= {} if task is Mean else {"partition": "natural"}
    return fl.run(task=task, out=folder / "run", progress=False, **keys)


def with_file(folder, key, text, **devices):
    (folder / "devices.csv").write_text(text)
    rounds = {"strategy": "fedavg", "mode": "cohort"}
    return {"devices": {key: str(folder / "devices.csv"), **devices}, **rounds}


@pytest.mark.parametrize(("task", "names"), [(Mean, "012"), (Named, NAMES)])
def test_each_client_gets_its_own_device(tmp_path, task, names, no_warning):
    rows = [f'"{name}",{(number + 1) / 100}' for number, name in enumerate(names)]
    text = "\n".join(["client,seconds_per_example", *reversed(rows)])
    run = simulate(tmp_path, task, **with_file(tmp_path, "hardware", text))
    assert [*run.clients.train_s_mean] == pytest.approx([1, 2, 3])


def test_a_client_without_a_device_is_named(tmp_path):
    keys = with_file(tmp_path, "hardware", "client,latency_s\neast,1\n2,2\n")
    with pytest.warns(UserWarning, match="no row for client Zürich"):
        simulate(tmp_path, Named, **keys)


@pytest.mark.parametrize(
    ("rows", "trains"),
    [("client,start,end\neast,0,99\n2,0,99", {"east", "2"}), ("name,start,end\n2,0,99", {"2"})],
)
def test_a_trace_names_its_clients(tmp_path, rows, trains):
    keys = with_file(tmp_path, "trace", rows, availability="trace", latency_s=1.0)
    with warnings.catch_warnings(action="ignore"):
        run = simulate(tmp_path, Named, **keys)
    assert {NAMES[int(client)] for client in run.updates.client} == trains


def test_numbers_in_a_trace_keep_their_meaning_and_a_wrong_name_is_refused(tmp_path):
    keys = with_file(tmp_path, "trace", "client,start,end\nwest,0,9", availability="trace")
    with pytest.raises(fl.UserError, match="there is no client 'west'"):
        simulate(tmp_path, Named, **keys)
    keys = with_file(tmp_path, "trace", "client,start,end\n2,0,99", availability="trace")
    with pytest.warns(UserWarning, match="call the column name"):
        assert {*simulate(tmp_path, Named, **keys).updates.client} == {"2"}


def test_a_failed_client_has_its_name(tmp_path, said):
    with pytest.warns(UserWarning, match="failed: client Zürich"):
        simulate(tmp_path, Failing)
    assert any(line.startswith("client Zürich; 1=1 failed") for line in said)


@pytest.mark.parametrize("name", ["my first run", "实验1", "../[b]$x$ 50%", "-"])
def test_an_experiment_has_any_name(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    run = fl.run(task=Mean, clients=2, versions=1, progress=False, **{"experiment.name": name})
    assert fl.load(run.folder).experiment.experiment.name == name
    assert run.folder.parent.name == "runs"
    assert re.fullmatch(r"\w[\w.-]+", run.folder.name + run.id, re.ASCII)


def test_safe_names_stay_and_others_stay_apart():
    assert [*map(safe_name, ["a.b_c-1", "my first run"])] == ["a.b_c-1", "my-first-run"]
    assert safe_name("实验1") != safe_name("试验1")
    with pytest.raises(fl.UserError, match="one line"):
        fl.run(task=Mean, **{"experiment.name": "a\nb"})


@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_updates_after_the_end_are_not_rejected(tmp_path, said, clock):
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = simulate(tmp_path, clients=100, versions=2, clock=clock, strategy="paced")
    assert run.summary["updates_rejected"] == {}
    assert not [line for line in [*said, *(str(w.message) for w in caught)] if "rejected" in line]
    run.verify()


def test_a_script_is_told_of_arguments_and_not_of_options(tmp_path):
    with pytest.raises(fl.UserError, match=r"^initial=: there is no file"):
        simulate(tmp_path, initial="missing.npz")


def test_an_empty_file_and_a_no_break_space_are_named(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text("# nothing yet\n")
    with pytest.warns(UserWarning, match="has no keys, so the defaults hold"):
        fl.run(file, task=Mean, clients=2, versions=1, out=tmp_path / "run", progress=False)
    file.write_text("[experiment]\nversions =\xa03\n")
    with pytest.raises(fl.UserError, match="line 2, column 11"):
        fl.run(file)


class Recent(fl.Strategy):
    """Forgets a client's update after one version, unless next_version keeps the cache."""

    sends = "changes"

    def __init__(self, **arguments):
        self.arguments = arguments

    def init(self, weights):
        return fl.with_model(weights)

    def accept(self, state, update, staleness):
        entry = {f"cache/{update.turn}/{key}": array for key, array in update.tensors.items()}
        return fl.add_to_buffer(state, 1, update.tensors) | entry

    def step(self, state):
        cached = sorted(key for key in state if key.startswith("cache/"))
        new = fl.next_version(state, lambda key, w, _: w + len(cached), **self.arguments)
        return new | {cached[-1]: state[cached[-1]]}


def test_a_strategy_forgets_its_cache_only_if_it_says_so(tmp_path):
    keys = {"strategy": Recent, "clients": 1, "versions": 4}
    assert simulate(tmp_path / "kept", **keys).model["w"] == [1 + 2 + 3 + 4]
    keys["aggregation.parameters"] = {"keep_cache": False}
    with warnings.catch_warnings(action="error"):
        assert simulate(tmp_path / "dropped", **keys).model["w"] == [1 + 2 + 2 + 2]
