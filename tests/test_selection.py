"""CI runs every test somewhere, and does not pass if a package or a program is missing."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import quick
from tests.docs import ROOT

#: In single quotes, so that this file itself does not count as one that needs the package.
WITHOUT_TORCH = "sys.modules['torch'] = None; pytest.importorskip('torch')".replace("'", '"')


def outcome(folder: Path, tests: str, *options: str, no_skips: str = "1") -> str:
    """The last line that pytest prints for these tests."""
    (folder / "test_it.py").write_text(f"import sys, pytest\n{tests}\n")
    plugins = ("-p", "tests.selection", "-p", "_hypothesis_pytestplugin")
    command = [sys.executable, "-m", "pytest", "-q", *plugins, *options]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "FLUFFLE_NO_SKIPS": no_skips}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # other plug-ins take seconds to import
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    return done.stdout.splitlines()[-1]


@pytest.mark.parametrize(
    ("tests", "failure"),
    [(WITHOUT_TORCH, "1 error"), (f"def test_it(): {WITHOUT_TORCH}", "1 failed")],
    ids=["file", "test"],
)
def test_a_missing_package_fails_where_it_should_be_installed(
    tmp_path: Path, tests: str, failure: str
) -> None:
    assert "1 skipped" in outcome(tmp_path, tests)
    assert failure in outcome(tmp_path, tests, "--extras")


def test_a_missing_program_fails_only_in_ci_and_other_skips_stay(tmp_path: Path) -> None:
    tests = (
        "@pytest.mark.skipif(True, reason='Helm is not installed')\n"
        "def test_program(): ...\n"
        "def test_machine(): pytest.skip('this machine has no IPv6')"
    )
    assert "1 skipped, 1 error" in outcome(tmp_path, tests)
    assert "2 skipped" in outcome(tmp_path, tests, no_skips="")


@pytest.mark.thorough
def test_the_second_pass_has_all_that_the_first_left_out_or_shortened(
    tmp_path: Path,
) -> None:
    tests = (
        "from hypothesis import given, strategies\n"
        "@pytest.fixture\n"
        "def thorough(): ...\n"
        "def test_quick(): assert False\n"
        "def test_more_cases(thorough): ...\n"
        "@given(strategies.booleans())\n"
        "def test_more_examples(value): ...\n"
        "@pytest.mark.thorough\n"
        "def test_marked(): ...\n"
        "@pytest.mark.rabbitmq\n"
        "def test_with_a_server(): ..."
    )
    assert "1 failed, 2 passed, 2 deselected" in outcome(tmp_path, tests, "--quick")
    assert "4 passed, 1 deselected" in outcome(tmp_path, tests, "--longer")


@pytest.mark.parametrize("test", [*quick.LONG, *quick.SAMPLE])
def test_the_choice_of_quick_tests_names_what_exists(test: str) -> None:
    file, _, name = test.partition("::")
    assert f"\ndef {name or 'test_'}" in (ROOT / file).read_text()
