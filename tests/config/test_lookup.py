"""Experiments by name, and what a shell offers for them."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.config.experiment_file import load_experiment
from fluffle.config.lookup import built_in_experiments, experiment_file, load_source
from fluffle.config.python_arguments import resolve
from fluffle.schemas.tables.device_tables import parse_rows
from tests.commands.refusals import says
from tests.docs import ROOT

pytestmark = pytest.mark.slow


def test_every_experiment_of_the_folder_that_needs_no_file_of_its_own_has_a_name() -> None:
    found = built_in_experiments()
    there = {path.stem for path in (ROOT / "experiments").glob("*.toml")}
    assert set(found) == there - {"sites"}
    for path in found.values():
        load_experiment(path)


def test_a_name_is_a_file_s_where_one_is_called_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for as_typed in ("mnist", "mnist.toml", "experiments/mnist.toml"):  # the last as pages have it
        found = experiment_file(Path(as_typed))
        assert found.read_text() == (ROOT / "experiments" / "mnist.toml").read_text()
    Path("mnist").write_text("[experiment]\n")
    assert experiment_file(Path("mnist")) == Path("mnist")
    assert experiment_file(Path("mine/mnist")) == Path("mine/mnist")


@pytest.mark.parametrize("command", [("run",), ("sweep",), ("aggregator", "--out", "x")])
def test_a_name_that_there_is_not_is_refused_with_the_one_that_was_meant(
    command: tuple[str, ...],
) -> None:
    more = ("--broker", "amqp://127.0.0.1:1/") if command[0] == "aggregator" else ()
    line = says(*command, "mnits", *more)
    assert line.startswith(
        "There is no file mnits and no built-in experiment of this name; did you mean mn"
    )
    assert line.endswith(", ".join(built_in_experiments()))


def test_a_key_as_an_option_is_met_with_what_to_write() -> None:
    for words, wanted in (
        (["--versions", "5"], "--set experiment.versions=5"),
        (["--learning-rate=0.5"], "--set training.learning_rate=0.5"),
    ):
        assert says("run", "mnist", *words).endswith(f"Write {wanted}")


def test_a_command_finds_the_files_for_an_experiment_of_ours_in_the_current_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("devices.csv").write_text("latency_s,seconds_per_example\n1,0.1\n2,0.2\n")
    experiment, code = load_source(Path("mnist"), ["devices.hardware=devices.csv"], {})
    assert len(parse_rows(experiment.devices.hardware)) == 2
    assert code == Path()


def test_a_task_on_the_command_line_counts_more_than_an_environment_variable() -> None:
    environment = {"FLUFFLE_TASK__NAME": "digits-lr", "FLUFFLE_TASK__CLIENTS": "7"}
    experiment, code = load_source(Path("tasks/mine.py:Mine"), [], environment)
    assert (experiment.task.name, experiment.task.clients) == ("mine.py:Mine", 7)
    assert code == Path("tasks")


def test_code_for_an_experiment_of_ours_is_beside_the_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = str(tmp_path / "compare.py")
    monkeypatch.setattr(sys.modules["__main__"], "__file__", script, raising=False)
    assert resolve("mnist", {"algorithm": "prox.py:Prox"}).code == tmp_path
    (tmp_path / "own.toml").write_text("")
    assert resolve(tmp_path / "own.toml").code == tmp_path


TASK = """
import numpy as np
from fluffle import ArrayTask


class Mean(ArrayTask):
    def weights(self):
        return {"mean": np.zeros(1, "float32")}

    def train(self, weights, client, rng, state):
        return {"mean": weights["mean"] / 2 + 1}, 1, {}, {}

    def evaluate(self, weights):
        return {"loss": abs(float(weights["mean"][0]) - 2)}
"""


def test_a_task_in_python_runs_with_all_else_by_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mean.py").write_text(TASK)
    assert "default settings: fluffle run mean.py:MyTask" in says("run", "mean.py")
    command = (sys.executable, "-m", "fluffle", "run", "mean.py:Mean", "--json")
    settings = ("--set", "experiment.versions=3", "--out", "run")
    done = subprocess.run([*command, *settings], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["versions"] == 3


def test_a_train_that_takes_others_is_refused_before_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mean.py").write_text(TASK.replace("client, rng, state", "client"))
    line = says("run", "mean.py:Mean", "--out", "run")
    assert line == "Mean.train(weights, client) must take (weights, client, rng, state)"
    assert not Path("run").exists()


def test_from_python_a_name_is_an_experiment_too() -> None:
    with pytest.raises(fl.UserError, match="did you mean seed"):
        fl.run("sed")


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("fluffle swe", {"sweep"}),
        ("fluffle run s", {"seed", "shakespeare", "small-clients", "stragglers", "synthetic"}),
        ("fluffle sweep my", {"my.toml"}),
        ("fluffle init x --kind s", {"scans", "sklearn", "site", "strategy"}),
        ("fluffle run mnist --clo", {"--clock"}),
    ],
)
def test_bash_completes_commands_options_and_names(
    tmp_path: Path, typed: str, offered: set[str]
) -> None:
    # Given bash with the completion that --install-completion writes, and a file of a person's
    (tmp_path / "my.toml").touch()
    program = tmp_path / "bin" / "fluffle"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -c "$MAIN" "$@"\n')
    program.chmod(0o755)
    words = typed.split(" ")
    script = f"""
        export PATH={shlex.quote(str(program.parent))}:$PATH
        export MAIN='import sys; sys.argv[0] = "fluffle"; from fluffle.cli import main; main()'
        eval "$(_FLUFFLE_COMPLETE=source_bash fluffle)"
        complete -p fluffle >/dev/null || exit 1
        COMP_WORDS=({shlex.join(words)}); COMP_CWORD={len(words) - 1}
        _fluffle_completion fluffle
        printf '%s\\n' "${{COMPREPLY[@]}}"
    """
    # When they press tab
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True)
    # Then it is what they may have meant
    assert set(done.stdout.split()) == offered, done.stderr
