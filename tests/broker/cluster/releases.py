"""RabbitMQ's programs by another way: of another release, or in another network."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from fluffle.broker.admin.private_server import find_server

#: As of scripts/test-brokers: a folder with ``provide.sh VERSION`` and ``with-rabbitmq``.
PROVIDER = Path(
    os.environ.get("FLUFFLE_RABBITMQ_PROVIDER", Path(__file__).parents[3] / "../shared/rabbitmq")
).resolve()  # the nodes start in their own folders
#: Where ``with-rabbitmq`` puts them.
_IN_PLACE = Path("/usr/lib/rabbitmq/bin")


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
    """The scripts of RabbitMQ 4.0 or 4.3; skips the test where they cannot be had."""
    if not (PROVIDER / "provide.sh").exists():
        pytest.skip(f"no {PROVIDER}/provide.sh (FLUFFLE_RABBITMQ_PROVIDER)")
    provide = [str(PROVIDER / "provide.sh"), version]
    root = subprocess.run(provide, check=True, capture_output=True, text=True).stdout.strip()
    return under(folder, [str(PROVIDER / "with-rabbitmq"), root], _IN_PLACE)
