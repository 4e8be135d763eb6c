"""Gives tests the scripts of benchmarks/defaults."""

import importlib
import sys

import pytest

from tests.docs import ROOT

FOLDER = ROOT / "benchmarks/defaults"


@pytest.fixture(scope="module")
def script():
    """Imports the scripts, which find each other by their names."""
    names = [file.stem for file in FOLDER.glob("*.py")]
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(FOLDER)
        for name in names:
            patch.delitem(sys.modules, name, raising=False)
        yield importlib.import_module
        for name in names:
            sys.modules.pop(name, None)
