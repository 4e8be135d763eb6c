"""``make test`` works without root, without a server, and in a path with a space."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs import ROOT
from tests.left_out import Lack

PROVIDE = ROOT / "scripts" / "provide-rabbitmq"
SHOW = ("sh", "-c", 'echo "$FLUFFLE_RABBITMQ$FLUFFLE_TEST_BROKER"')
#: Takes the place of micromamba. Its two scripts use their folder as RabbitMQ's do.
FETCHES = """
while [ "$1" != --prefix ]; do shift; done
mkdir -p "$2/lib/rabbitmq/sbin" && cd "$2/lib/rabbitmq/sbin"
echo "SYS_PREFIX=$2" > rabbitmq-defaults
echo '. ${RABBITMQ_SCRIPTS_DIR}/rabbitmq-defaults' > rabbitmq-env
"""
FAILS = f"{FETCHES}echo no network; exit 1"


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "my home").mkdir()
    return tmp_path / "my home"


def provide(
    home: Path, micromamba: str, *command: str, **variables: str
) -> subprocess.CompletedProcess[str]:
    (home / "micromamba").write_text(f"#!/bin/sh\n{micromamba}\n")
    (home / "micromamba").chmod(0o755)
    environment = {"HOME": str(home), "PATH": f"{home}:{os.defpath}", "RABBITMQ": "4.2"} | variables
    return subprocess.run([PROVIDE, *command], env=environment, capture_output=True, text=True)


def test_the_chosen_version_is_fetched_once_and_works_in_a_path_with_a_space(home: Path) -> None:
    place = home / ".cache" / "fluffle" / "rabbitmq-4.2"
    done = provide(home, FETCHES, *SHOW, FLUFFLE_TEST_BROKER="amqp://127.0.0.1")
    assert done.stdout == f"{place}/lib/rabbitmq/sbin\n"
    start = 'RABBITMQ_SCRIPTS_DIR=$FLUFFLE_RABBITMQ; . "$FLUFFLE_RABBITMQ/rabbitmq-env"'
    again = provide(home, FAILS, "sh", "-ec", f'{start}; echo "$SYS_PREFIX"')
    assert (again.stdout, again.stderr) == (f"{place}\n", "")


def test_after_a_failed_fetch_the_command_runs_and_takes_no_other_server(home: Path) -> None:
    done = provide(home, FAILS, *SHOW, FLUFFLE_RABBITMQ="/another")
    assert (done.returncode, done.stdout) == (0, "/dev/null\n")
    assert "no network" in done.stderr
    # What the fetch has left does not count as a server
    assert provide(home, FAILS).returncode == 2
    assert provide(home, FETCHES).returncode == 0


def test_nothing_is_fetched_if_the_user_forbids_it(home: Path) -> None:
    assert provide(home, FETCHES, "true", FLUFFLE_NO_INSTALL="1").returncode == 0
    assert not (home / ".cache").exists()


def test_a_server_that_the_user_has_named_stays_and_so_does_the_exit_code(home: Path) -> None:
    assert provide(home, FETCHES, *SHOW, RABBITMQ="", FLUFFLE_RABBITMQ="/a b").stdout == "/a b\n"
    assert provide(home, FETCHES, "sh", "-c", "exit 7").returncode == 7


def test_a_version_that_is_none_is_refused(home: Path) -> None:
    done = provide(home, FETCHES, "true", RABBITMQ="newest")
    assert done.returncode == 2
    assert "RABBITMQ" in done.stderr


@pytest.mark.slow
def test_without_a_server_and_a_browser_the_last_line_counts_what_is_left_out(home: Path) -> None:
    (home / "test_it.py").write_text(
        "import pytest\n"
        "from tests.browser import chromium\n"
        "def test_runs(): ...\n"
        "def test_server(rabbitmq): ...\n"
        "def test_same_server(rabbitmq): ...\n"
        "def test_browser(tmp_path): chromium(tmp_path).__enter__()\n"
        "def test_other(): pytest.skip('only for Linux')\n"
    )
    environment = {
        "CI": "true",
        "PATH": str(home),
        "FLUFFLE_RABBITMQ": str(home),
        "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # other plug-ins take seconds to import
    }
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", "--left-out"]
    done = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    last = done.stdout.splitlines()[-1]
    for part in (": 4,", f"2 for {Lack.RABBITMQ}", f"1 for {Lack.BROWSER}", "ARGS=-rs"):
        assert part in last
