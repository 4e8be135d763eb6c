"""What a user reads who has not installed Flower."""

import subprocess
import sys
from pathlib import Path

import pytest

from fluffle.base.command_lines import install_command
from tests.flower.apps import write

pytestmark = pytest.mark.slow

WITHOUT_FLOWER = "import sys; sys.modules['flwr'] = None; from fluffle.cli import main; main()"


def test_the_command_names_the_extra_that_it_needs(tmp_path: Path) -> None:
    command = [sys.executable, "-c", WITHOUT_FLOWER, "flower", write(tmp_path / "app")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 2
    assert f"need Flower 1.24 or newer: {install_command('flower')}" in done.stderr
