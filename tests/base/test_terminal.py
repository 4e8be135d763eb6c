"""Terminals that are not UTF-8, and users who have no home folder."""

import json
import os
import subprocess
import sys

import pytest

from tests.toy import write_toy

pytestmark = pytest.mark.slow


def command(*arguments, cwd, **settings):
    """``fluffle`` for a user whose terminal has this encoding."""
    environment = {k: v for k, v in os.environ.items() if k not in ("LC_ALL", "PYTHONUTF8")}
    words = [sys.executable, "-m", "fluffle", *map(str, arguments)]
    return subprocess.run(words, cwd=cwd, env=environment | settings, capture_output=True)


@pytest.mark.parametrize("form", ["text", "json"])
def test_a_scripts_log_escapes_what_its_terminal_lacks(form):
    script = (
        "import logging\nfrom fluffle.base.logs import command_logging\n"
        f"with command_logging('info', {form!r}):\n"
        "    logging.getLogger('fluffle').info('K\\xf6ln \\U0001f407')"
    )
    environment = os.environ | {"PYTHONIOENCODING": "ascii"}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True)
    if form == "json":
        assert "Köln \U0001f407" in json.loads(done.stdout).values()
    else:
        assert done.stdout.endswith(b"K\\xf6ln \\U0001f407\n")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "terminal",
    [{"PYTHONIOENCODING": "iso8859-1"}, {"LC_ALL": "C", "PYTHONUTF8": "0"}],
    ids=["latin-1", "ascii"],
)
def test_a_run_on_a_terminal_without_utf_8_says_how_it_ended(tmp_path, terminal):
    write_toy(tmp_path)
    done = command(
        *("run", "toy.toml", "--clock", "virtual", "--out", "grün"),
        cwd=tmp_path,
        **terminal,
    )
    assert done.returncode == 0, done.stderr
    assert b"finished" in done.stderr
    assert b"Traceback" not in done.stderr + done.stdout


def test_help_is_shown_on_a_terminal_without_utf_8(tmp_path):
    done = command("run", "--help", cwd=tmp_path, LC_ALL="C", PYTHONUTF8="0")
    assert done.returncode == 0, done.stderr
    assert b"--broker" in done.stdout


def test_a_notebook_shows_a_users_error_in_one_line(tmp_path):
    pytest.importorskip("IPython")
    cell = "import fluffle as fl; fl.run('missing.toml')"
    words = [sys.executable, "-m", "IPython", "--colors=NoColor", "--HistoryManager.enabled=False"]
    done = subprocess.run(
        [*words, "-c", cell],
        cwd=tmp_path,
        env=os.environ | {"IPYTHONDIR": str(tmp_path)},
        capture_output=True,
        text=True,
    )
    shown = [line for line in (done.stdout + done.stderr).splitlines() if line.strip()]
    assert len(shown) == 1, shown
    assert shown[0].startswith("UserError: ")
    assert "missing.toml" in shown[0]


@pytest.mark.nightly
def test_a_user_without_a_home_folder_can_draw_a_report(tmp_path):
    pytest.importorskip("bokeh")
    # Given a user of whom the system knows no home folder, as in some containers
    script = (
        "import os, pwd; del os.environ['HOME']; pwd.getpwuid = lambda uid: {}[uid]\n"
        "import fluffle.report.interactive; print('imported')"
    )
    words = [sys.executable, "-c", script]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout == "imported\n", done.stderr
