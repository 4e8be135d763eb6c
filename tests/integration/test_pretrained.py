"""The example of KerasHub runs, with a model from the hub.

``make test-pretrained`` installs what it needs into an environment of its own.
"""

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.docs import ROOT

EXAMPLES = ROOT / "examples"

pytestmark = [pytest.mark.nightly, pytest.mark.network]


def python(folder: Path, *words: str) -> str:
    """What a Python process there prints."""
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, cwd=folder)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.mark.skipif(not find_spec("keras_hub"), reason="KerasHub is not installed")
def test_a_model_of_kerashub_learns_what_is_praise(tmp_path: Path) -> None:
    (tmp_path / "reviews.py").write_text((EXAMPLES / "kerashub_reviews.py").read_text())
    # When the script runs
    said = python(tmp_path, "reviews.py")
    # Then the model tells praise from its opposite, by words that it has not seen together
    numbers = re.findall(r"-?\d+\.\d+(?:e-?\d+)?", said[said.index("[[") :])
    praise, blame = [float(n) for n in numbers[:2]], [float(n) for n in numbers[2:4]]
    assert praise[1] > praise[0]
    assert blame[0] > blame[1]
