"""The ways from an error or a breakpoint to the user's own code."""

import logging
import os
import pty
import select
import subprocess
import sys

import pytest
from typer.testing import CliRunner

import fluffle as fl
from fluffle.commands.app import app

TASK = """
import numpy as np

from fluffle import ArrayTask


def scaled(values, client):
    if client == "2" or ALWAYS:
        FAULT
    return values + 1


class Mine(ArrayTask):
    def weights(self):
        return {"w": np.zeros(3)}

    def train(self, weights, client, rng, state):
        return {"w": scaled(weights["w"], client)}, 10, {"loss": 0.5}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}

    def client_indices(self, client):
        return np.arange(10)
"""
SETTINGS = {"task": "mine.py:Mine", "clients": 4, "versions": 5, "progress": False}
FRAMES = ["line 18, in train", "line 9, in scaled", "{}['unit']", "KeyError: 'unit'"]
COMMAND = [sys.executable, "-m", "fluffle", "run", "mine.py:Mine", "--set", "clients=4"]


def write_task(folder, fault="{}['unit']", always=False):
    text = TASK.replace("FAULT", fault).replace("ALWAYS", str(always))
    (folder / "mine.py").write_text(text)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(("clock", "workers"), [("real", 0), ("virtual", 0), ("virtual", 1)])
def test_the_first_failure_shows_the_own_frames(tmp_path, caplog, clock, workers):
    code = write_task(tmp_path)
    run = fl.run(out=tmp_path / "run", code=code, clock=clock, workers=workers, **SETTINGS)
    (shown,) = [text for text in caplog.messages if text.startswith("An error in your code")]
    assert all(part in shown for part in FRAMES)
    assert shown.count("File ") == 2
    assert run.clients["failures"].gt(0).tolist() == [False, False, True, False]
    assert run.clients["updates"].gt(0).tolist() == [True, True, False, True]
    assert "KeyError" in run.clients.loc["2", "failure"]


def test_a_failed_run_has_the_error_as_its_cause(tmp_path, caplog):
    code = write_task(tmp_path, always=True)
    with caplog.at_level(logging.DEBUG, "fluffle"), pytest.raises(fl.UserError) as raised:
        fl.run(out=tmp_path / "run", code=code, clock="virtual", **SETTINGS)
    assert isinstance(raised.value.__cause__, KeyError)
    in_notebook = "\n".join(raised.value._render_traceback_())
    assert all(part in in_notebook for part in FRAMES)
    assert "engines/arrays/trainer.py" in caplog.text  # the level debug has all frames


@pytest.mark.slow
def test_the_display_makes_way_for_a_debugger(tmp_path):
    write_task(tmp_path, "breakpoint()")
    screen, terminal = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    environment = {**os.environ, "TERM": "xterm", "PYTHONBREAKPOINT": ""}
    command = [*COMMAND, "--slots", "1", "--out", "run"]

    def read_until(end):
        text = ""
        while end not in text:
            assert select.select([screen], [], [], 60)[0], text
            text += os.read(screen, 65536).decode(errors="replace")
        return text

    with subprocess.Popen(command, cwd=tmp_path, env=environment, **streams) as process:
        try:
            assert "scaled()" in read_until("(Pdb) ")
            os.write(screen, b"import time; time.sleep(1); print('client', client)\n")
            assert "\x1b[2K" not in read_until("client 2")  # no line was erased
        finally:
            process.kill()
            os.close(screen)
            os.close(terminal)


@pytest.mark.nightly
@pytest.mark.parametrize("level", ["info", "debug"])
def test_an_error_before_the_run_shows_the_own_frames(tmp_path, level):
    write_task(tmp_path, always=True)
    with (tmp_path / "mine.py").open("a") as file:
        file.write("\n\nscaled(0, '0')\n")
    environment = {**os.environ, "FLUFFLE_LOG_LEVEL": level}
    done = subprocess.run(COMMAND, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 2
    assert "in <module>" in done.stderr
    assert ("user_code.py" in done.stderr) == (level == "debug")
    assert done.stderr.splitlines()[-1].endswith("mine.py, line 9: KeyError: 'unit'")


def test_one_turn_runs_in_the_calling_thread(tmp_path):
    fault = "import threading; assert threading.current_thread() is threading.main_thread()"
    update = fl.one_turn(task="mine.py:Mine", code=write_task(tmp_path, fault), client=2)
    assert (update.client, update.examples, update.metrics) == ("2", 10, {"loss": 0.5})
    assert [array.tolist() for array in update.tensors.values()] == [[1, 1, 1]]
    assert {path.name for path in tmp_path.iterdir()} <= {"mine.py", "__pycache__"}


def test_one_turn_raises_the_own_error(tmp_path):
    with pytest.raises(KeyError, match="unit") as raised:
        fl.one_turn(task="mine.py:Mine", code=write_task(tmp_path), client=2)
    assert raised.traceback[-1].name == "scaled"


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["1"], "examples  10"),
        (["4"], "no simulated client '4'. Choose one from 0 to 3"),
        (["1", "--slots", "2"], "--one-turn makes no run, so remove --slots"),
    ],
)
def test_the_option_for_one_turn(tmp_path, monkeypatch, words, says):
    monkeypatch.chdir(write_task(tmp_path))
    done = CliRunner().invoke(app, [*COMMAND[3:], "--one-turn", *words])
    assert says in done.output + str(done.exception)
    assert not (tmp_path / "runs").exists()


def test_the_name_of_a_tracker_is_not_ignored_in_silence(tmp_path):
    code = write_task(tmp_path, fault="pass")
    with pytest.warns(UserWarning, match="'tensorboard' gets no curves"):
        run = fl.run(out=tmp_path / "run", code=code, trackers=["tensorboard"], **SETTINGS)
    assert run.summary["status"] == "finished"
