"""Checks out earlier releases, and starts their commands."""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.archives import untar
from tests.integration.processes import PATIENCE_S

ROOT = Path(__file__).parents[2]
THIS = ROOT / "src"
RELEASE_0_6 = "247bfdc6"
RELEASE_0_9 = "89be8c91"


def checked_out(commit: str, tmp_path: Path) -> Path:
    """The folder from which Python imports an earlier release of this repository.

    It lies beside the tests' folders, so that Python compiles it once for all of them.
    """
    folder = tmp_path.with_name(f"release-{commit}")
    if not folder.exists():
        archive = tmp_path / "release.tar"
        command = ["git", "archive", "--output", archive, commit]
        if subprocess.run(command, cwd=ROOT, capture_output=True).returncode:
            pytest.skip(f"this clone has no commit {commit}: git fetch --unshallow")
        untar(archive, folder)
    return folder if (folder / "fluffle").exists() else folder / "src"


class Process:
    """``fluffle …`` of one release."""

    def __init__(self, release: Path, folder: Path, name: str, *words: object) -> None:
        assert (release / "fluffle").is_dir(), "Python would import the installed release"
        self.log = folder / f"{name}.log"
        environment: Mapping[str, str] = {
            **os.environ, "PYTHONPATH": str(release), "FLUFFLE_TASK": str(folder),
        }  # fmt: skip
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "fluffle", *map(str, words)],
                **{"cwd": folder, "env": environment, "stdout": log, "stderr": log},
            )

    @property
    def output(self) -> str:
        return self.log.read_text()

    def stop(self) -> int:
        """As a supervisor does it."""
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(PATIENCE_S)
