"""The front door: options before the command, folders that are somebody else's, help."""

import os
import re
import signal
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

import fluffle as fl
from fluffle.commands.app import app
from fluffle.schemas import UserError
from tests.commands.refusals import says
from tests.toy import write_toy

EXPERIMENT = "[experiment]\nversions = 1\n"


def test_the_version_is_that_of_the_package() -> None:
    result = CliRunner().invoke(app, ["--version"])
    assert result.output == f"fluffle {version('fluffle')}\n"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--log-level", "loud"], "--log-level loud: choose debug, info, warning, error"),
        (["--log-format", "xml"], "--log-format xml: choose text or json"),
    ],
)
def test_a_wrong_way_to_log_is_refused(words: list[str], said: str) -> None:
    assert says(*words, "data", "list") == said


@pytest.mark.parametrize(
    ("words", "flag"),
    [
        ("run e.toml --federation lab", "--federation"),
        ("run e.toml --connect-timeout 5", "--connect-timeout"),
        ("run e.toml --tls-ca ca.pem", "--tls-ca"),
        ("run e.toml --proxy http://proxy:3128", "--proxy"),
        ("run e.toml --broker local --password-file secret", "--password-file"),
        ("status --federation lab", "--federation"),
        ("doctor --parameters 1000", "--parameters"),
        ("verify runs/first --tls-key key.pem", "--tls-key"),
    ],
)
def test_what_is_said_of_a_broker_that_is_not_named_is_refused(words: str, flag: str) -> None:
    assert (
        says(*words.split())
        == f"{flag} has no effect without a broker. Add --broker amqp://…, or remove {flag}."
    )


def test_variables_for_a_broker_may_be_there_without_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLUFFLE_TLS_CA", "ca.pem")
    assert "there is no experiment file" in says("run", tmp_path / "none.toml")


@pytest.mark.slow
def test_what_cannot_be_said_is_no_verdict_on_a_run(tmp_path: Path) -> None:
    # Given a good run
    run = fl.run(write_toy(tmp_path), out=tmp_path / "run", clock="virtual", progress=False)
    for words in (["verify", run.folder], ["show", run.folder, "--json"], ["data", "list"]):
        # When its answer goes to a disk that is full
        with open("/dev/full", "w") as full:
            done = subprocess.run(
                [sys.executable, "-m", "fluffle", *words],
                stdout=full,
                stderr=subprocess.PIPE,
                text=True,
            )
        # Then that is said, and exit 1 stays for what is wrong with a run
        assert done.stderr == "fluffle: Cannot write the output: No space left on device\n"
        assert done.returncode == 2


@pytest.mark.parametrize("command", ["run", "aggregator"])
def test_a_folder_that_is_somebody_elses_is_refused_and_left_alone(
    tmp_path: Path, command: str
) -> None:
    # Given a user's folder, with a model of theirs in it
    (tmp_path / "model.keras").write_bytes(b"mine")
    (tmp_path / "e.toml").write_text(EXPERIMENT)
    more = ["--broker", "amqp://127.0.0.1:9/"] if command == "aggregator" else []
    # When a run shall go there
    line = says(command, tmp_path / "e.toml", "--out", tmp_path, *more)
    # Then it is refused, and nothing was written
    assert "is not empty and does not contain a run (e.toml)" in line
    assert sorted(path.name for path in tmp_path.iterdir()) == ["e.toml", "model.keras"]
    assert (tmp_path / "model.keras").read_bytes() == b"mine"


def test_the_line_that_opens_a_new_notebook_can_be_pasted(tmp_path: Path) -> None:
    folder = tmp_path / "my notebook"
    done = CliRunner().invoke(app, ["init", str(folder), "--kind", "notebook"])
    assert done.output.splitlines()[-1] == f"next: jupyter lab '{folder}/first.ipynb'"


@pytest.mark.slow
def test_help_shows_every_word_that_was_written(monkeypatch: pytest.MonkeyPatch) -> None:
    # Given help that names tables of the experiment, in brackets
    monkeypatch.setenv("COLUMNS", "200")
    report = CliRunner().invoke(app, ["report", "--help"]).output
    # Then they are there
    assert "the experiment's [cost]." in report
    assert "The target accuracy, in (0, 1]." in report
    # And no help of any command has a backslash or a tag
    for name in typer.main.get_command(app).commands:  # type: ignore[attr-defined]
        assert not re.search(r"\\|\[/", CliRunner().invoke(app, [name, "--help"]).output), name


def test_help_gives_every_command_one_line_in_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("typer.rich_utils.MAX_WIDTH", 80)
    monkeypatch.setenv("COLUMNS", "80")
    shown = CliRunner().invoke(app, ["--help"]).output
    rows = re.findall(r"^│ (\w*)", shown.partition("To begin")[2], re.MULTILINE)
    assert sorted(rows) == sorted(typer.main.get_command(app).commands)
    assert "─ Commands ─" not in shown


def test_ctrl_c_while_modules_are_imported_leaves_no_traceback(tmp_path: Path) -> None:
    # Given a command whose import takes long
    (tmp_path / "numpy.py").write_text(
        "import os, time\nprint('importing', flush=True)\ntime.sleep(60)"
    )
    command = [sys.executable, "-c", "from fluffle.cli import main; main()", "run", "e.toml"]
    process = subprocess.Popen(
        command,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        # Tests that a shell runs in the background are started without Ctrl-C, and so are theirs.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "importing\n"
    # When a person has second thoughts
    process.send_signal(signal.SIGINT)
    _, error = process.communicate()
    # Then it is gone, with the code that shells use
    assert (process.returncode, error) == (130, "")


def test_a_task_that_nobody_knows_is_refused_before_there_is_a_run_folder(tmp_path: Path) -> None:
    # Given an experiment with a slip in it
    file, out = tmp_path / "experiment.toml", tmp_path / "out"
    file.write_text('[task]\nname = "mnist-mpl"\nclients = 2\n')
    # When somebody leads it, on a broker that is not even there
    words = ["aggregator", str(file), "--broker", "amqp://127.0.0.1:1", "--out", str(out)]
    with pytest.raises(UserError, match=r"there is no task 'mnist-mpl'.* Did you mean mnist-mlp\?"):
        CliRunner().invoke(app, words, catch_exceptions=False)
    # Then nothing was made
    assert not out.exists()


@pytest.mark.slow
def test_a_run_without_keras_is_refused_before_there_is_a_run_folder(tmp_path: Path) -> None:
    # Given an installation without the extra that trains
    script = (
        "from importlib.machinery import PathFinder as found; find = found.find_spec\n"
        "found.find_spec = lambda name, *a: None if name == 'keras' else find(name, *a)\n"
        "from fluffle.cli import main; main()"
    )
    # When an experiment is run
    command = [sys.executable, "-c", script, "run", "mnist.toml"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    # Then a line says what is missing
    assert done.returncode == 2
    assert "training needs keras, which is not installed: " in done.stderr
    assert "-m pip install 'fluffle[cpu]'" in done.stderr
    assert not [*tmp_path.glob("runs/*")]
