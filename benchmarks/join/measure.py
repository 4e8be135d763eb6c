"""The time of a round with ``fl.join``, beside that with a site. Arguments: sizes in MB."""

import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path

from fluffle.broker.admin.private_server import Node

CLIENT = Path(__file__).resolve().with_name("client.py")
FLUFFLE = (sys.executable, "-m", "fluffle")
#: Both kinds take turns so often, because the load of the machine may change.
REPEATS = 3


def round_times(url, folder, kind, megabytes):
    """Returns the seconds between the versions of one run, from version 1 on."""
    folder.mkdir()
    versions = 41 if megabytes < 10 else 6
    experiment = f'experiment.versions = {versions}\nparticipation.residents = ["box"]'
    (folder / "experiment.toml").write_text(experiment)
    where = ("--broker", url, "--federation", folder.name)
    clients = {
        "site": (*FLUFFLE, "worker", "--client-id", "box", "--task", f"{CLIENT}:Adds", *where),
        "join": (sys.executable, CLIENT, url, folder.name),
    }
    environment = os.environ | {"MEGABYTES": str(megabytes), "HOME": str(folder)}
    commands = (*FLUFFLE, "aggregator", "experiment.toml", "--out", "run", *where), clients[kind]
    with ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("w"))
        started = [
            subprocess.Popen(words, cwd=folder, env=environment, stdout=log, stderr=log)
            for words in commands
        ]
        for process in started:
            stack.callback(process.kill)
        assert not any(process.wait(600) for process in started), (folder / "log").read_text()
    with closing(sqlite3.connect(folder / "run" / "ledger.sqlite")) as ledger:
        made = ledger.execute("SELECT made_at FROM versions WHERE version > 0 ORDER BY version")
        return [later - earlier for (earlier,), (later,) in pairwise(made)]


def main():
    print("| model, MB | site, s | fl.join, s | ratio |\n| --- | --- | --- | --- |")
    for megabytes in map(int, sys.argv[1:] or (1, 100)):
        seconds = {"site": [], "join": []}
        with tempfile.TemporaryDirectory() as place, Node(Path(place, "node")) as node:
            for repeat in range(REPEATS):
                for kind, times in seconds.items():
                    times += round_times(node.url, Path(place, f"{kind}-{repeat}"), kind, megabytes)
        site, join = map(statistics.median, seconds.values())
        print(f"| {megabytes} | {site:.3f} | {join:.3f} | {join / site:.2f} |", flush=True)


if __name__ == "__main__":
    main()
