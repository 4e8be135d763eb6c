"""Programs and pickles that name modules by the paths of earlier releases."""

from __future__ import annotations

import importlib
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import fluffle
from fluffle.base.old_names import MOVED, REMOVED_PACKAGES, RENAMED

pytestmark = pytest.mark.filterwarnings("ignore:.* has moved:FutureWarning")


def test_each_old_path_leads_to_a_file_and_hides_none() -> None:
    def exists(module: str) -> bool:
        path = Path(fluffle.__file__).parent.joinpath(*module.split("."))
        return path.with_suffix(".py").exists() or (path / "__init__.py").exists()

    assert [new for new in (*MOVED.values(), *RENAMED) if not exists(new)] == []
    assert [old for old in (*MOVED, *REMOVED_PACKAGES) if exists(old)] == []


@pytest.mark.slow
@pytest.mark.extras
@pytest.mark.tensorflow
@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_old_path_gives_the_module_itself(old: str, new: str) -> None:
    for word, library in {"torch": "torch", "flower": "flwr"}.items():
        if word in new:
            pytest.importorskip(library)
    module = importlib.import_module(f"fluffle.{old}")
    assert module is sys.modules[f"fluffle.{new}"]
    assert module.__spec__ is not None
    assert module.__spec__.name == f"fluffle.{new}"


def test_an_old_name_warns_and_an_unknown_one_is_not_found() -> None:
    from fluffle.aggregator.coordinator import outliers

    with pytest.warns(FutureWarning, match=r"Recent has moved: use fluffle\..*\.OutlierDetector"):
        assert outliers.Recent is outliers.OutlierDetector
    assert not hasattr(outliers, "Unknown")


def test_the_warning_names_the_new_path_and_the_line_of_the_import(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("import fluffle\nfrom fluffle import metrics\n")
    command = [sys.executable, "-c", "import mine; print(mine.metrics.__name__)"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert process.stdout == "fluffle.monitor.prometheus\n"
    warning = (
        "mine.py:2: FutureWarning: fluffle.metrics has moved: import fluffle.monitor.prometheus"
    )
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
