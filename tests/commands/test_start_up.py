"""A command imports only what it needs, because imports take most of a short command's time."""

import subprocess
import sys

import pytest

from tests.aggregator.scripted import Federation

SCRIPT = """
import atexit, sys
from fluffle.cli import main

atexit.register(lambda: print(*sys.modules))
main()
"""


def imported_by(*words):
    """The modules of a process that has run this command."""
    done = subprocess.run([sys.executable, "-c", SCRIPT, *words], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


def ours(modules):
    return sorted(name for name in modules if name.startswith("fluffle"))


@pytest.mark.parametrize("flag", ["--version", "--help"])
def test_the_version_and_the_list_of_commands_import_no_command(flag):
    modules = imported_by(flag)
    assert "numpy" not in modules
    assert len(ours(modules)) <= 15, ours(modules)


def test_the_status_imports_no_service(tmp_path):
    run = Federation(tmp_path)
    run.answer()
    run.die()
    modules = imported_by("status", tmp_path)
    assert not modules & {"pika", "fluffle.aggregator.coordinator.coordinator"}
    assert len(ours(modules)) <= 200, ours(modules)


def test_a_sites_command_imports_no_other_command():
    modules = imported_by("site", "studies", "--help")
    assert not modules & {"pika", "fluffle.commands.run", "fluffle.aggregator"}
    assert len(ours(modules)) <= 100, ours(modules)
