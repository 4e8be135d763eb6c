"""How soon an endless run learns from new rows. Arguments: the rows that each table has at first.

Three machines run the project of ``fluffle init --kind machines`` on a private RabbitMQ node.
"""

import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from fluffle.broker.admin.private_server import Node

FLUFFLE = (sys.executable, "-m", "fluffle")
MACHINES = ("north", "south", "west")
COMMANDS = ("status run", "rollback run", "report run --out report")
REPEATS = 3
LONGEST_S = 300


def seconds_of(action: Callable[..., object], *arguments: object) -> float:
    began = time.monotonic()
    action(*arguments)
    return time.monotonic() - began


def measure(rows: int, folder: Path, broker: str) -> list[str]:
    """Returns the cells of a row."""

    def call(*words: object) -> None:
        subprocess.run([*map(str, words)], cwd=folder, check=True, capture_output=True)

    def wait_for_rest(appends: int) -> None:
        """Waits until all machines have read so many appends, and the run has learnt them."""
        until = time.monotonic() + LONGEST_S
        while time.monotonic() < until:
            *before, since = (folder / "log").read_text().split("the site has read them again")
            if len(before) == appends * len(MACHINES) and "The run rests" in since:
                return
            time.sleep(0.2)
        sys.exit((folder / "log").read_text())

    folder.mkdir()
    call(*FLUFFLE, "init", ".", "--kind", "machines")
    call(sys.executable, "add_rows.py", "--rows", rows)
    with ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("w"))

        def start(command: str) -> psutil.Popen:
            words = *FLUFFLE, *command.split(), "--broker", broker, "--federation", folder.name
            process = stack.enter_context(psutil.Popen(words, cwd=folder, stdout=log, stderr=log))
            stack.callback(process.terminate)
            return process

        start("aggregator experiment.toml --out run")
        worker = "worker --client-id {0} --task my_task.py:MyTask --data machines/{0}/rows.csv"
        machines = [start(f"{worker.format(name)} --state machines/{name}") for name in MACHINES]
        wait_for_rest(0)
        learning = []
        for appends in range(1, REPEATS + 1):
            call(sys.executable, "add_rows.py", "--rows", 1000, "--effect", 2 + appends)
            learning.append(seconds_of(wait_for_rest, appends))
        processes = machines[0], *machines[0].children(recursive=True)
        memory = sum(one.memory_info().rss for one in processes)
        commands = [seconds_of(call, *FLUFFLE, *one.split()) for one in COMMANDS]
    seconds = statistics.median(learning), *commands
    return [f"{rows:,}", *(f"{one:.1f} s" for one in seconds), f"{memory / 1e6:.0f} MB"]


def main() -> None:
    commands = (f"`{one.split()[0]}`" for one in COMMANDS)
    titles = "rows", "until the run rests", *commands, "a machine's memory"
    print(f"| {' | '.join(titles)} |\n{'| --- ' * len(titles)}|")
    with TemporaryDirectory() as place, Node(Path(place, "node")) as node:
        for rows in map(int, sys.argv[1:] or (100_000, 1_000_000)):
            cells = measure(rows, Path(place, f"rows-{rows}"), node.url)
            print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
