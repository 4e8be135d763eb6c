"""Fluffle from Python: runs as calls, with files, dicts and classes of one's own."""

import signal
import subprocess
import sys
import threading
import time
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.config.python_arguments import resolve
from fluffle.plugins import user_code
from fluffle.results.export import export
from fluffle.results.update_rows import update_rows
from tests.docs import extension
from tests.toy import TABLES, TASK, write_toy

#: What a program may rely on: docs/reference/python.md names each.
PUBLIC = {
    *(
        "After",
        "Algorithm",
        "ArrayTask",
        "ClientData",
        "ClientUpdate",
        "Examples",
        "Experiment",
        "Halving",
    ),
    *("Federation", "Model", "join"),
    *("Held", "Order", "Phase", "Selection", "Trigger", "over_all"),
    *("Encoding", "StudyTable", "language_task", "read_frame", "read_inputs"),
    *(
        "Run",
        "State",
        "Stopped",
        "Strategy",
        "StreamedTask",
        "Sweep",
        "Range",
        "SweepStopped",
        "sweep",
        "Task",
        "Tensors",
        "Turn",
    ),
    *(
        "UserError",
        "Verified",
        "add_to_buffer",
        "baselines",
        "buffered",
        "keras_task",
        "load",
        "one_turn",
        "mean_of",
        "next_version",
    ),
    *("TorchTask", "load_data", "read_hub", "torch_task"),
    *("read_csv", "read_images", "read_npz", "read_parquet", "run", "with_model"),
}


def clouds() -> type[fl.ArrayTask]:
    """The toy's task as a notebook has it: a class of no file."""
    space: dict[str, Any] = {"__name__": "__main__"}
    exec(TASK, space)
    made: type[fl.ArrayTask] = space["Clouds"]
    return made


class Mean:
    """The mean of the deltas."""

    sends = "delta"

    def init(self, weights: fl.Tensors) -> fl.State:
        return {f"model/{key}": array for key, array in weights.items()}

    def accept(self, state: fl.State, update: fl.ClientUpdate, staleness: int) -> fl.State:
        state["buffer/n"] = state.get("buffer/n", np.array(0.0)) + 1
        for key, delta in update.tensors.items():
            state[f"buffer/{key}"] = state.get(f"buffer/{key}", 0.0) + delta.astype(float)
        return state

    def step(self, state: fl.State) -> fl.State:
        model = {k: a for k, a in state.items() if k.startswith("model/")}
        n = state["buffer/n"]
        return {
            k: (a + state[k.replace("model", "buffer", 1)] / n).astype(a.dtype)
            for k, a in model.items()
        }


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return write_toy(tmp_path / "mine")


def test_what_is_public_is_listed_and_there() -> None:
    assert set(fl.__all__) == PUBLIC
    for name in PUBLIC:
        assert getattr(fl, name) is not None
        assert name in dir(fl)


@pytest.mark.slow
def test_importing_fluffle_and_calling_it_load_nothing_heavy() -> None:
    code = (
        "import sys, fluffle as fl; fl.run, fl.load, fl.Experiment\n"
        "heavy = ('tensorflow', 'keras', 'pandas', 'matplotlib', 'typer', 'scipy')\n"
        "print([name for name in heavy if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


def test_a_run_of_a_file_has_its_numbers_as_tables(toy: Path) -> None:
    pytest.importorskip("pandas")
    # When a file is run with two settings changed
    run = fl.run(toy, clock="virtual", quorum=2, out="a", progress=False)
    # Then there is a row for each version and for each update
    assert run.history.index.tolist() == list(range(9))
    assert {"time_s", "updates_total", "bytes_up", "accuracy", "loss"} <= set(run.history)
    counted = run.updates[run.updates.disposition == "counted"]
    assert len(counted) == run.summary["updates_counted"] == 16
    assert counted.staleness.min() >= 0
    assert run.accuracy == run.history.accuracy.dropna().iloc[-1] > 0.5
    assert "finished" in repr(run)
    assert "<table>" in run._repr_html_()
    # And it is found again in its folder
    again = fl.load("a")
    assert (again.id, again.experiment.quorum, again.clock) == (run.id, 2, "virtual")
    assert again.verify()


def test_classes_of_this_process_take_the_place_of_names(toy: Path) -> None:
    # Given a task and a strategy that are in no file
    here = {**TABLES, "task": {"name": clouds(), "clients": 6, "parameters": {"rate": 0.25}}}
    run = fl.run(here, strategy=Mean, keep_updates=True, clock="virtual", progress=False)
    # Then they were used, and the run can be replayed, and its model is the task's arrays
    assert run.experiment.task.name == "python:Clouds"
    assert run.experiment.aggregation.strategy == "python:Mean"
    assert run.verify(replay=True).replayed
    assert set(run.model) == {"w", "b"}
    assert run.weights("best").keys() == run.weights().keys()
    assert "class Mean" in (run.folder / "code" / "Mean.py").read_text()
    # And a class that was changed and run again counts, not the one before
    other = clouds()
    other.evaluate = lambda self, weights: {"loss": 0.125}
    again = fl.run({**TABLES, "task": other}, clients=6, clock="virtual", progress=False)
    assert again.loss == 0.125


def test_a_worker_in_another_process_needs_a_file_and_is_told_why(
    toy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(fl.UserError, match="workers in other processes cannot load it") as told:
        fl.run({**TABLES, "task": clouds()}, clients=6, broker="local", workers=1)
    assert "my_task.py:MyTask" in str(told.value)
    # And so is whoever comes with the name alone
    monkeypatch.delitem(user_code._here, "python:Clouds")
    with pytest.raises(fl.UserError, match="Clouds was defined in another Python process"):
        fl.run({**TABLES, "task": "python:Clouds"}, clients=6, progress=False)


def test_the_same_call_gives_a_finished_run_and_another_is_refused(toy: Path) -> None:
    first = fl.run(toy, out="a", clock="virtual", progress=False)
    assert fl.run(toy, out="a", clock="virtual", progress=False).id == first.id
    with pytest.raises(fl.UserError, match=r"another experiment \(aggregation.quorum differs\)"):
        fl.run(toy, out="a", clock="virtual", quorum=1, progress=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "made", "clock"),
    [
        ("strategy", "plain.py:Plain", "real"),
        ("strategy", "plain.py:Plain", "virtual"),
        ("trigger", "half.py:HalfIsEnough", "virtual"),
        ("selection", "fewest.py:Fewest", "virtual"),
    ],
)
def test_a_run_goes_on_with_no_other_code_than_it_began_with(
    toy: Path, key: str, made: str, clock: str
) -> None:
    # Given a run that has decided with code of one's own
    file = made.split(":")[0]
    code = extension(file)
    toy.with_name(file).write_text(code)
    how = {key: made, "clock": clock, "devices": None, "out": "a", "progress": False}
    fl.run(toy, versions=3, **how)
    # When it shall go on, or only be shown, and the file was changed since
    toy.with_name(file).write_text(f"{code}\nBETTER = True")
    for versions in (3, 5):
        # Then it is refused, with the way back
        with pytest.raises(fl.UserError, match=f"{file} was changed after .* a/code/{file}, or"):
            fl.run(toy, versions=versions, **how)
    # And nothing was changed
    toy.with_name(file).write_bytes(Path("a", "code", file).read_bytes())
    assert fl.load("a").summary["versions"] == 3
    assert fl.run(toy, versions=5, **how).summary["versions"] == 5


@pytest.mark.slow
@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_a_run_that_began_with_other_weights_is_not_taken_for_one_of_these(
    toy: Path, clock: str
) -> None:
    # Given a run that began with weights of somebody's, and one that began with the task's
    how = {"clock": clock, "devices": None, "progress": False, "versions": 2}
    mine = {"trainable/w": np.ones((2, 3), np.float32), "trainable/b": np.ones(3, np.float32)}
    fl.run(toy, out="given", initial=mine, **how)
    fl.run(toy, out="tasks", **how)
    # When the same call is given again, then it gives the run
    assert fl.run(toy, out="given", initial=mine, **how).summary["versions"] == 2
    # But with weights that it did not begin with it is refused, finished or not
    other = {name: 2 * array for name, array in mine.items()}
    for folder, initial in (("given", other), ("tasks", mine)):
        for versions in (2, 3):
            with pytest.raises(fl.UserError, match=f"the run in {folder} began with other weights"):
                fl.run(toy, out=folder, initial=initial, **{**how, "versions": versions})


@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_there_are_no_more_slots_than_clients_can_keep_at_work(toy: Path, clock: str) -> None:
    # Given a task that says how many threads there are beside it
    task = toy.with_name("clouds.py")
    count = '{"loss": 0.0, "threads": float(threading.active_count())}, {}'
    code = TASK.replace('{"loss": float(np.abs(wrong).mean())}, {}', count)
    assert count in code
    task.write_text(f"import threading\n{code}")
    # When somebody wants thousands of slots for six clients
    done = fl.run(toy, clock=clock, devices=None, slots=2000, progress=False)
    # Then there are a few
    assert 1 < max(row["train_threads"] for row in update_rows(done.folder)) < 40


def leave(*_: Any, **__: Any) -> Any:
    """As the code of somebody who ends a script with it."""
    sys.exit(0)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"strategy": type("Own", (Mean,), {"step": leave})}, "the strategy failed: "),
        ({"strategy": type("Own", (Mean,), {"__init__": leave})}, "Cannot create the strategy"),
        ({"partition": {"kind": type("Own", (), {"split": leave}), "alpha": None}}, "partition "),
        ({"selection": type("Own", (fl.Selection,), {"choose": leave})}, "the selection failed: "),
        ({"selection": type("Own", (fl.Selection,), {"__init__": leave})}, "cannot make a selecti"),
        ({"trigger": type("Own", (fl.Trigger,), {"due": leave})}, "the trigger failed: "),
        (
            {
                "update": [
                    {"kind": type("Own", (), dict.fromkeys(("spec", "apply", "restore"), leave))}
                ]
            },
            "spec of the step python:Own failed: ",
        ),
        ({"algorithm": type("Own", (fl.Algorithm,), {"__init__": leave})}, "cannot make the algor"),
    ],
)
def test_code_of_ones_own_that_exits_has_failed(
    toy: Path, settings: dict[str, Any], says: str
) -> None:
    with pytest.raises(fl.UserError, match=f"{says}.*SystemExit"):
        fl.run(toy, clock="virtual", progress=False, **settings)


@pytest.mark.slow
def test_ctrl_c_leaves_a_run_that_goes_on(toy: Path) -> None:
    # Given a run under the real clock that would take long
    settings = {"versions": 10_000, "devices": None, "every_updates": 0, "pause_s": [0.01, 0.02]}
    threading.Timer(1.0, lambda: signal.raise_signal(signal.SIGINT)).start()
    # When somebody presses Ctrl-C
    with pytest.raises(KeyboardInterrupt) as stopped:
        fl.run(toy, out="a", progress=False, **settings)
    # Then it says how to go on, and what there is can be looked at
    assert isinstance(stopped.value, fl.Stopped)
    assert "out='a'" in str(stopped.value)
    before = stopped.value.run.summary["versions"]
    assert stopped.value.run.verify()
    assert stopped.value.run.status == fl.load("a").summary["status"] == "stopped"
    # And the same call goes on from there
    settings["versions"] = before + 3
    assert fl.run(toy, out="a", progress=False, **settings).summary["versions"] == before + 3


@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_a_run_ends_soon_whose_folder_is_deleted(toy: Path, clock: str) -> None:
    # Given a run that would take long
    def delete() -> None:
        # Any version from 3 on, because the file of one version may exist for only milliseconds
        while not any(path.name >= "model-v000003" for path in Path("a").glob("weights/model-v*")):
            time.sleep(0.01)
        Path("a").rename("away")  # all of it at once

    thread = threading.Thread(target=delete)
    thread.start()
    # When somebody deletes its folder, then it ends with a line
    with pytest.raises(fl.UserError, match="was deleted during the run"):
        fl.run(toy, out="a", clock=clock, devices=None, versions=10**6, progress=False)
    thread.join()
    # And makes no other
    assert not Path("a").exists()


def test_a_run_in_a_thread_of_its_own_works(toy: Path) -> None:
    made: list[fl.Run] = []
    work = lambda: made.append(fl.run(toy, clock="virtual", progress=False))  # noqa: E731
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert made[0].status == "finished"


ROWS = """
import numpy as np

from fluffle import ArrayTask, Examples


class Rows(ArrayTask):
    def dataset(self):
        with (self.data_dir / "reads").open("a") as file:
            file.write("1")
        rows = np.load(self.data_dir / "rows.npy")
        return Examples(rows, rows)

    def weights(self):
        return {"mean": np.zeros(1, np.float32)}

    def train(self, weights, client, rng, state):
        return weights, len(self.client_indices(client)), {}, state

    def evaluate(self, weights):
        return {}
"""


def test_each_run_has_the_data_that_it_is_given_and_reads_them_once(tmp_path: Path) -> None:
    here, there = tmp_path / "tasks", tmp_path / "data"
    for folder in (here, there):
        folder.mkdir()
    (here / "rows.py").write_text(ROWS)

    def rows(count: int, folder: Path, **how: Any) -> None:
        np.save(folder / "rows.npy", np.zeros(count, np.float32))
        (folder / "reads").unlink(missing_ok=True)
        settings = {"clients": 2, "versions": 1, "quorum": 2, "mode": "cohort"}
        # A task in another folder is found there
        made = fl.run(
            task=str(here / "rows.py:Rows"), **settings, **how,
            **{"evaluation.every_updates": 0, "norm_factor": 0},
            clock="virtual", progress=False, out=tmp_path / str(count),
        )  # fmt: skip
        assert made.updates["examples"].sum() == count
        assert (folder / "reads").read_text() == "1"

    rows(40, there, data=there)
    rows(50, here)  # not where the run before it looked
    rows(60, here)  # nor what it read
    rows(70, there, data=there)


SCALED = """
import keras, numpy as np, fluffle as fl

class Scaled(fl.Task):
    def dataset(self):
        return fl.Examples(np.load(self.data_dir / "x.npy")[:20], np.arange(20) % 2)
    def test(self):
        return fl.Examples(np.load(self.data_dir / "x.npy")[20:], np.arange(10) % 2)
    def model(self):
        scale = keras.layers.Rescaling(1 / float(self.dataset().x.max()))
        return keras.Sequential([keras.Input((1,)), scale, keras.layers.Dense(2, "softmax")])
"""


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_the_model_of_a_run_is_built_with_the_data_of_this_run(tmp_path: Path) -> None:
    # Given a model that depends on the data, and other data beside its file
    (tmp_path / "scaled.py").write_text(SCALED)
    for name, largest in ((".", 2), ("a", 4), ("b", 8)):
        (tmp_path / name).mkdir(exist_ok=True)
        values = np.append(np.linspace(0, largest, 20), np.linspace(0.01, 1.01, 10))
        np.save(tmp_path / name / "x.npy", values.astype(np.float32)[:, None])
    task = f"{tmp_path / 'scaled.py'}:Scaled"
    # When two runs read different data
    a, b = (
        fl.run(
            task=task, data=tmp_path / name, out=tmp_path / f"run-{name}", clients=2, quorum=2,
            versions=1, validation=0, clock="virtual", progress=False,
        )
        for name in "ab"
    )  # fmt: skip
    # Then each model has the scale of its own data, also after a load and in an export
    loaded = fl.load(a.folder, code=tmp_path)
    assert [run.model.layers[0].scale for run in (a, b, loaded)] == [1 / 4, 1 / 8, 1 / 4]
    exported = export(a.folder, "keras", "last", tmp_path / "a.keras")
    assert '"scale": 0.25' in zipfile.ZipFile(exported).read("config.json").decode()
    # And so has a finished run of an earlier release, whose folder does not name its data
    (b.folder / "environment.json").unlink()
    again = fl.run(b.experiment, code=tmp_path, data=tmp_path / "b", out=b.folder, clock="virtual")
    assert again.model.layers[0].scale == 1 / 8
    # And the model needs no data, unless the folder has no copy of its layers
    moved = (tmp_path / "a").rename(tmp_path / "moved")
    fl.run(task=task, out=tmp_path / "run", versions=1, clock="virtual", progress=False)
    assert a.model.layers[0].scale == 1 / 4
    for name in ("architecture.json", "model.keras", "x.npy"):
        (tmp_path / name if name == "x.npy" else a.folder / name).unlink()
    with pytest.raises(fl.UserError, match=r"there is no data at .*a, .* If you have moved"):
        a.model_of("last")
    assert fl.load(a.folder, code=tmp_path, data=moved).model.layers[0].scale == 1 / 4


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"quorom": 3}, "unknown key quorom; did you mean aggregation.quorum?"),
        ({"parameters": {}}, "parameters is a key of task and of partition"),
        ({"training": 3}, "training is a table. Give a dict"),
        ({"quorum": "three"}, "aggregation.quorum = 'three'"),
        ({"task": object()}, "cannot have the value"),
        ({"mu": 0.1, "strategy": "fedavg"}, "unknown key mu"),
        ({"strategy": "own.py:Own", "power": 2}, "is aggregation.parameters.power"),
    ],
)
def test_a_setting_that_cannot_be_is_one_line(settings: dict[str, Any], said: str) -> None:
    with pytest.raises(fl.UserError) as told:
        fl.run({}, **settings)
    assert said in str(told.value)
    assert "\n" not in str(told.value)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (fl.Task, "If the class is a task, pass task=Task"),
        (np.zeros(3), "is a file, a dict or an fl.Exp"),
    ],
)
def test_what_is_no_experiment_is_told_where_it_goes(given: Any, said: str) -> None:
    with pytest.raises(fl.UserError, match=said):
        fl.run(given)


def test_settings_are_laid_over_each_other() -> None:
    base = fl.Experiment.model_validate({"training": {"epochs": 3}, "task": {"clients": 7}})
    found = resolve(
        base,
        {
            "task": {"name": "digits-lr"},
            "strategy": "fedadam",
            "server_learning_rate": np.float64(0.5),
            "aggregation__quorum": np.int64(4),
            "partition": "iid",
            "epochs": None,
        },
    ).experiment
    assert (found.task.name, found.task.clients, found.training.epochs) == ("digits-lr", 7, 1)
    assert (found.aggregation.strategy, found.quorum, found.partition.kind) == ("fedadam", 4, "iid")


NOTEBOOK = '''
import fluffle as fl
import numpy as np


class Heights(fl.ArrayTask):
    """Every client knows some heights; together they learn the mean."""

    def weights(self):
        return {"mean": np.zeros(1)}

    def client_indices(self, client):  # how many examples a client has, for the virtual clock
        return np.arange(20)

    def train(self, weights, client, rng, state):
        mine = rng.normal(170 + int(client), 5, size=20)
        weights["mean"] += (mine.mean() - weights["mean"]) / 2
        return weights, len(mine), {"loss": float(mine.std())}, {}

    def evaluate(self, weights):
        return {"loss": float(abs(weights["mean"][0] - 174.5))}


PHONES = {"preset": "phones", "stragglers": 0.0}  # train() does all epochs, or none
run = fl.run(task=Heights, clients=10, versions=10, clock="virtual", devices=PHONES)
'''


@pytest.mark.usefixtures("no_warning")
def test_a_class_of_a_notebook_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    space: dict[str, Any] = {"__name__": "__main__"}
    exec(NOTEBOOK, space)
    assert space["run"].status == "finished"
    assert space["run"].loss < 3


def test_stragglers_of_a_preset_are_refused_for_a_task_with_a_loop_of_its_own(
    tmp_path: Path,
) -> None:
    # Given a task in whose loop nobody can do fewer epochs
    source, out = write_toy(tmp_path), tmp_path / "out"
    # When a preset asks for it
    with pytest.raises(fl.UserError, match=r"set devices\.stragglers = 0"):
        fl.run(source, devices={"preset": "phones"}, clock="virtual", out=out)
    # Then nothing has begun, and without it the run ends
    assert not out.exists()
    devices = {"preset": "phones", "stragglers": 0.0}
    run = fl.run(source, devices=devices, clock="virtual", out=out, progress=False)
    assert run.summary["failures"] == 0
