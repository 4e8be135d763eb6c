"""RabbitMQ's programs by another way: of another release, or in another network."""

import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from fluffle.broker.admin.private_server import find_server

PROVIDE = Path(__file__).parents[3] / "scripts" / "provide-rabbitmq"


def under(folder: Path, program: Sequence[str], scripts: Path | None = None) -> Path:
    """``folder``, with RabbitMQ's scripts as this program runs them. Default: this machine's."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("rabbitmq-server", "rabbitmqctl"):
        script = folder / name
        command = shlex.join([*program, str((scripts or find_server()) / name)])
        script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        script.chmod(0o755)
    return folder


def release(folder: Path, version: str) -> Path:
    """The scripts of this release, with its own Erlang; skips the test where it cannot be had."""
    said = subprocess.run(
        [PROVIDE, "sh", "-c", 'echo "$FLUFFLE_RABBITMQ"; echo "$PATH"'],
        env=os.environ | {"RABBITMQ": version},
        check=True,
        capture_output=True,
        text=True,
    )
    scripts, path = said.stdout.splitlines()
    if not Path(scripts).is_dir():
        pytest.skip(said.stderr.strip())
    return under(folder, ["env", f"PATH={path}"], Path(scripts))
