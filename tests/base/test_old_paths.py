"""Programs and pickles that name modules by the paths of earlier releases."""

from __future__ import annotations

import importlib
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import fluffle
from fluffle.base.old_names import MOVED

pytestmark = pytest.mark.filterwarnings("ignore:.* has moved:FutureWarning")
PATHS = [
    pytest.param(old, new, marks=[pytest.mark.tensorflow] if ".keras." in new else [])
    for old, new in MOVED.items()
]


@pytest.mark.slow
@pytest.mark.extras
@pytest.mark.parametrize(("old", "new"), PATHS)
def test_an_old_path_gives_the_module_itself(old: str, new: str) -> None:
    if new.endswith("torch_networks"):
        pytest.importorskip("torch")
    module = importlib.import_module(f"fluffle.{old}")
    assert module is sys.modules[f"fluffle.{new}"]
    assert module.__spec__ is not None
    assert module.__spec__.name == f"fluffle.{new}"


def test_the_warning_names_the_new_path_and_the_line_of_the_import(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("import fluffle\nfrom fluffle import metrics\n")
    command = [sys.executable, "-c", "import mine; print(mine.metrics.__name__)"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert process.stdout == "fluffle.monitor.metrics\n"
    warning = "mine.py:2: FutureWarning: fluffle.metrics has moved: import fluffle.monitor.metrics"
    assert warning in process.stderr


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("api.halving", "Halving"),
        ("api.random_search", "Range"),
        ("api.runs", "Run"),
        ("api.start", "Stopped"),
        ("api.sweeps", "Sweep"),
        ("plugins.errors", "UserError"),
        ("worker.tasks.given", "keras_task"),
    ],
)
def test_a_pickle_finds_a_public_name_in_its_old_module(module: str, name: str) -> None:
    reference = f"cfluffle.{module}\n{name}\n.".encode()
    assert pickle.loads(reference) is getattr(fluffle, name)


def test_a_path_that_never_existed_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("fluffle.report.unknown")
    assert "fluffle.report.unknown" not in sys.modules
