"""Times the default experiment in Compose, and the same run without Docker; prints a table.

python benchmarks/compose/without_docker.py [--workers 2] [--repeats 1]

Both sides start a RabbitMQ, and as many workers with one slot each. The seconds count from the
command, after the build. Each side's first run is not counted, because it may fetch the data.
"""

import argparse
import os
import shutil
import sqlite3
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).parents[2]
COMPOSE = ["docker", "compose", "-p", "fluffle-benchmark", "-f", "compose.yaml"]


def call(command: list[str], **settings: str) -> None:
    environment = os.environ | settings
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # as after an installation
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{' '.join(command)}\n{done.stdout}\n{done.stderr}")


def in_compose(name: str, workers: int) -> None:
    up = ["up", "--no-build", "--scale", f"worker={workers}", "--exit-code-from", "aggregator"]
    call([*COMPOSE, *up], RUN=name)


def without_docker(name: str, workers: int) -> None:
    run = f"run experiments/mnist.toml --broker local --workers {workers} --slots 1"
    call([sys.executable, "-m", "fluffle", *run.split(), "--out", f"runs/{name}"])


def measure(side: Callable[[str, int], None], workers: int) -> list[str]:
    """Returns the seconds until version 1, the last version and the end."""
    run = ROOT / "runs" / f"benchmark-{uuid.uuid4().hex}"
    began = time.time()
    side(run.name, workers)
    ended = time.time()
    with closing(sqlite3.connect(run / "ledger.sqlite")) as ledger:
        made = [at for (at,) in ledger.execute("SELECT made_at FROM versions ORDER BY version")]
    shutil.rmtree(run)
    return [f"{at - began:.0f} s" for at in (made[1], made[-1], ended)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--repeats", type=int, default=1)
    given = parser.parse_args()
    sides = {"`docker compose up`": in_compose, "`fluffle run --broker local`": without_docker}
    print(f"| command | version 1 | last version | end |\n{'| --- ' * 4}|")
    call([*COMPOSE, "build"])
    try:
        for repeat in range(1 + given.repeats):
            # The sides alternate, so that a slow minute slows both.
            for title, side in sides.items():
                cells = measure(side, given.workers)
                call([*COMPOSE, "down"])  # this keeps the data
                if repeat:
                    print("|", " | ".join([title, *cells]), "|", flush=True)
    finally:
        call([*COMPOSE, "down", "--volumes"])


if __name__ == "__main__":
    main()
