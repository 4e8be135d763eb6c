"""Runs ``fluffle flower`` for a test."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from fluffle.commands.app import app


def flower(folder: Path, *words: object) -> tuple[Any, dict[str, Any]]:
    """Runs an app: what its ServerApp has printed after RESULT, and the summary."""
    told = ["flower", str(folder), "--clock", "virtual", "--json", *map(str, words)]
    done = CliRunner().invoke(app, told, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    found = [line[7:] for line in done.stdout.splitlines() if line.startswith("RESULT ")]
    return json.loads(found[0]) if found else {}, json.loads(done.stdout.splitlines()[-1])


def log_of(folder: Path, *words: object) -> tuple[int, str]:
    """Runs an app: the exit code, and all that the user reads."""
    told = ["flower", str(folder), "--clock", "virtual", *map(str, words)]
    done = subprocess.run(
        [sys.executable, "-m", "fluffle", *told],
        cwd=folder,
        env={**os.environ, "COLUMNS": "1000"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    return done.returncode, done.stdout


def keys(*settings: str) -> list[str]:
    """Returns the options for these settings."""
    return [word for setting in settings for word in ("--set", setting)]
