"""Marks alone decide which tests run, and CI does not pass if a skip is not in its list."""

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests import record
from tests.docs import ROOT
from tests.documentation.declared_marks import NOT_ALWAYS, marks_of

WITHOUT_TORCH = "sys.modules['torch'] = None; pytest.importorskip('torch')"

pytestmark = pytest.mark.extras


def outcome(folder: Path, tests: str, *options: str) -> str:
    """The last line that pytest prints for these tests. The folder also has the record."""
    (folder / "test_it.py").write_text(f"import os, sys, pytest\n{tests}\n")
    plugins = ("-p", "tests.record", "-p", "tests.collection")
    command = [sys.executable, "-m", "pytest", "-q", *plugins, *options]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), record.VARIABLE: str(folder)}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # other plug-ins take seconds to import
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    return done.stdout.splitlines()[-1]


def verdict(folder: Path, allowed: str = "") -> int:
    (folder / "skips.toml").write_text(allowed)
    return record.skips(str(folder), folder / "skips.toml")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tests", "options"),
    [
        (WITHOUT_TORCH, ("-p", "xdist.plugin", "-n", "1")),
        (f"def test_it(): {WITHOUT_TORCH}", ()),
        ("@pytest.mark.skipif(True, reason='any words')\ndef test_it(): ...", ()),
    ],
    ids=["file", "test", "mark"],
)
def test_a_skip_fails_unless_it_is_listed_or_another_stage_runs_the_test(
    tmp_path: Path, tests: str, options: tuple[str, ...]
) -> None:
    assert "1 skipped" in outcome(tmp_path, tests, *options)
    assert verdict(tmp_path) == 1
    assert verdict(tmp_path, '"test_other.py" = "a reason"') == 1
    assert verdict(tmp_path, '"test_it.py" = "a reason"') == 0
    assert "1 passed" in outcome(tmp_path, "def test_it(): ...")
    assert verdict(tmp_path) == 0


def test_the_slowest_files_and_tests_come_first(tmp_path, capsys) -> None:
    stages = [
        [("a.py::one", 3), ("a.py::two", 4), ("b.py::one", 5)],
        [("b.py::one", 1), ("c.py::one", 2)],
    ]
    for number, stage in enumerate(stages):
        rows = [record.Outcome(test, "passed", "", seconds) for test, seconds in stage]
        (tmp_path / f"{number}.json").write_text(json.dumps(rows))
    record.slowest(str(tmp_path))
    shown = re.findall(r"(\d+) s  (.+)", capsys.readouterr().out)
    assert shown[:4] == [("7", "a.py"), ("6", "b.py"), ("2", "c.py"), ("6", "b.py::one")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("marks", "result"),
    [
        ("not slow and not nightly", "no tests ran"),
        ("extras and not nightly", "no tests ran"),
        ("(rabbitmq or nightly) and not slow", "no tests ran"),
        ("not (slow and nightly)", "1 error"),
        ("slow and not nightly", "1 error"),
        ("nightly or not slow", "1 error"),
    ],
)
def test_a_file_is_imported_unless_none_of_its_tests_can_run(tmp_path, marks, result) -> None:
    tests = "pytestmark = [\n    pytest.mark.slow,\n]\nraise ImportError"
    assert result in outcome(tmp_path, tests, "-m", marks)


@pytest.mark.parametrize("tests", tomllib.loads(record.ALLOWED.read_text()))
def test_the_list_of_skips_names_what_exists(tests: str) -> None:
    path, _, name = tests.partition("::")
    assert (ROOT / path).exists()
    assert not name or f"def {name.partition('[')[0]}(" in (ROOT / path).read_text()


@pytest.mark.parametrize("files", ["stored/test_*.py", "documentation/test_tutorial*.py"])
def test_the_stored_releases_and_the_tutorial_are_in_every_run_of_ci(files: str) -> None:
    tests = [
        f"{file.relative_to(ROOT / 'tests')}::{name}"
        for file in (ROOT / "tests").glob(files)
        for name in re.findall(r"^def (test_\w+)", file.read_text(), re.M)
    ]
    assert tests
    assert [test for test in tests if "nightly" in marks_of(test)] == []


@pytest.mark.parametrize(
    "oracle",
    [
        "worker/test_oracle.py::test_turns_are_what_fit_does",
        "worker/engines/test_trainer.py::test_training_equals_keras_with_every_kind_of_optimizer",
        "worker/engines/test_jax.py::test_both_engines_train_the_same",
        "worker/engines/test_torch.py::test_a_turn_equals_a_plain_loop",
        (
            "worker/engines/test_torch_oracle.py::"
            "test_a_program_equals_its_plain_loop_or_is_refused_by_its_cause"
        ),
        "worker/engines/test_dp_sgd_keras.py::test_a_step_without_clipping_is_the_usual_one",
        "worker/engines/test_dp_sgd_torch.py::test_steps_equal_those_of_opacus",
        "methods/test_keras_passes.py::test_the_results_are_those_of_numpy",
    ],
)
def test_each_engines_oracle_is_in_every_run_of_ci(oracle: str) -> None:
    assert not marks_of(oracle) & NOT_ALWAYS
