"""A federation of real processes to do things to, and what has to hold at its end."""

import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from tests.broker.cluster.nodes import Cluster
from tests.chaos import independent_checker
from tests.chaos.processes.fault_injector import PATIENCE_S, FaultInjector
from tests.chaos.processes.faults import AGGREGATOR, BROKER, NODES, WORKERS
from tests.chaos.processes.reconciliation import Balance, balance_of
from tests.forked import PARENT
from tests.integration.processes import Start, verified
from tests.node import Node
from tests.toy import TASK

#: Turns of a second or so, most of it waiting; a version needs all six of them. It goes on until
#: it is told after which version to stop. The kept updates of all its versions must fit into the
#: 6 GB that scripts/quick-folder asks for, or the aggregator refuses to start.
COMMON = """
[experiment]
name = "chaos"
versions = 100000
[task]
name = "digits-lr"
clients = 6
[evaluation]
every_updates = 0
[devices]
delay = "exponential"
delay_s = 0.3
"""
#: Turns are lost here too, and have to come again as they were.
COHORT = """
[participation]
mode = "cohort"
assignment_deadline_s = 8
pause_s = [0.0, 0.5]
[aggregation]
strategy = "fedavg"
keep_updates = true
deterministic = true
on_deadline = "extend"
deadline_s = 3
hold_s = 2
"""
#: What clients keep between their turns, belongs to the update that was counted last, or the bytes
#: differ. Each worker has its own folder, and loses it when it is killed.
SCAFFOLD = (
    COHORT.replace('"fedavg"', '"scaffold"')
    + """
[training]
optimizer = "sgd"
learning_rate = 0.05
"""
)
#: Stale and late updates are rejected, and turns are lost: every disposition there is.
CONCURRENT = """
[participation]
mode = "concurrent"
assignment_deadline_s = 8
pause_s = [0.0, 0.5]
[aggregation]
strategy = "fedbuff"
keep_updates = true
quorum = 3
deadline_s = 3
max_staleness = 2
hold_s = 2
"""
#: A model of 407 kB, which a broker takes in five parts that is told to take ``SMALL``.
IN_PARTS = (
    COMMON.replace("digits-lr", "mnist-mlp").replace("100000", "1000")  # a disk has room for that
    + COHORT
    + """
[partition]
examples_per_client = 60
"""
)
SMALL = {"max_message_size": "100000"}


@contextmanager
def federation(
    seed: int, experiment: str, settings: Mapping[str, str] | None = None
) -> Iterator[FaultInjector]:
    """An aggregator and two workers at work. If all is well at the end the folder goes."""
    folder = Path(tempfile.mkdtemp(prefix="fluffle-chaos-"))
    node = Node(folder / "node", settings=settings)
    node.start()
    with _at_work(FaultInjector(seed, folder, {BROKER: node}), experiment) as injector:
        yield injector


@contextmanager
def numpy_federation(seed: int, experiment: str, server: Node) -> Iterator[FaultInjector]:
    """The same for faults of the aggregator: a task in NumPy, and an empty server that stays."""
    folder = Path(tempfile.mkdtemp(prefix="fluffle-chaos-"))
    (folder / "clouds.py").write_text(TASK)
    experiment = experiment.replace("digits-lr", "clouds.py:Clouds")
    injector = FaultInjector(seed, folder, {BROKER: server}, owns_nodes=False)
    with patch.dict(os.environ, FLUFFLE_TASK=str(folder)), _at_work(injector, experiment):
        yield injector


@contextmanager
def cluster_federation(seed: int, experiment: str, cluster: Cluster) -> Iterator[FaultInjector]:
    """The same on three nodes that run, and that are its own."""
    with _at_work(conducting(seed, cluster), experiment) as injector:
        yield injector


def conducting(seed: int, cluster: Cluster) -> FaultInjector:
    """A fault injector for three nodes, without members."""
    folder = Path(tempfile.mkdtemp(prefix="fluffle-chaos-"))
    return FaultInjector(seed, folder, dict(zip(NODES, cluster.nodes, strict=True)), cluster.whole)


@contextmanager
def _at_work(injector: FaultInjector, experiment: str) -> Iterator[FaultInjector]:
    folder = injector.folder
    file = folder / "experiment.toml"
    file.write_text(experiment)
    try:
        injector.add(AGGREGATOR, "aggregator", file, "--out", injector.out)
        for name in WORKERS:
            journal = folder / f"{name}.jsonl"
            disk = folder / f"disk-of-{name}"
            injector.add(
                *(name, "worker", "--name", name, "--slots", 2, "--simulate-devices"),
                *("--journal", journal, "--state", disk, "--parent", PARENT),
            )
            injector.members[name].disk = disk
        yield injector
    except BaseException:
        injector.note("it failed: the folder is kept")
        raise
    finally:
        injector.close()
    shutil.rmtree(folder)


def versions_of(out: Path) -> list[tuple[int, str]]:
    """Every version with the hash of its weights."""
    with closing(sqlite3.connect(out / "ledger.sqlite")) as db:
        return db.execute(
            "SELECT version, weights_sha256 FROM versions ORDER BY version"
        ).fetchall()


def undisturbed(start: Start, chaos: FaultInjector, last: int) -> list[tuple[int, str]]:
    """What the versions of this run are where nothing happens."""
    quiet = chaos.folder / "quiet"
    alone = start(
        *("run", chaos.folder / "experiment.toml", "--clock", "virtual"),
        *("--out", quiet, "--set", f"experiment.versions={last}"),
    )
    assert alone.process.wait(PATIENCE_S + last) == 0, alone.output  # a night has thousands
    return versions_of(quiet)


def check(start: Start, chaos: FaultInjector, last: int, *, cohort: bool) -> Balance:
    """The ledger holds, versions are contiguous, and every confirmed update is accounted for.

    Where the order is certain every version has the bytes of a run that was left alone.
    """
    where = ("--replay", "--broker", chaos.url)
    chaos.note(verified(start, chaos.out, *where).strip())
    journals = [chaos.folder / f"{name}.jsonl" for name in WORKERS]
    queued = independent_checker.in_queues(chaos.url, "fluffle")
    assert independent_checker.doubts(chaos.out, journals, queued, cohort) == []
    balance = balance_of(chaos.out, [chaos.folder / f"{w}.jsonl" for w in WORKERS], chaos.url)
    chaos.note(str(balance))
    assert balance.problems(one_base=cohort) == []
    made = versions_of(chaos.out)
    assert [version for version, _ in made] == list(range(last + 1))
    if cohort:
        assert made == undisturbed(start, chaos, last)
    return balance
