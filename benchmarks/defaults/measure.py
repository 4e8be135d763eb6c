"""Compares runs that set no key of [aggregation] with synchronous rounds, at equal virtual time.

    python benchmarks/defaults/measure.py [simulated] [networks] [sites]

Prints the tables of README.md. The runs stay in runs/defaults, so a second call continues.
"""

import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import fluffle as fl
from fluffle.broker.admin.private_server import Node

HERE = Path(__file__).parent
RUNS = Path("runs/defaults")
SEEDS = (1, 2, 3)
#: A result is the mean of the evaluations in this last part of a run.
LAST = 0.2
COLUMNS = "rounds | at the worst client | default | at the worst client"
#: Of 100 such clients, the slowest needs about 100 times as long as the fastest.
UNEQUAL = {"delay": "log_normal", "delay_s": 2.0, "delay_shape": 1.0, "delay_of": "client"}
BY_SIZE = {"seconds_per_example": 0.01}
ADAM = {"optimizer": "adam", "learning_rate": 0.001, "epochs": 1}


@dataclass(frozen=True)
class Case:
    title: str
    task: str
    clients: int
    devices: dict
    rounds: int
    #: The default ends early if it has made this many times the versions of the rounds.
    most_work: int = 10
    #: How many clients train at the same time. Default: all.
    at_once: int | None = None
    settings: dict = field(default_factory=dict)

    @property
    def cohort(self) -> int:
        return self.at_once or self.clients

    def run(self, name: str, seed: int, **keys) -> fl.Run:
        folder = RUNS / self.task.split(":")[-1] / f"{name}-{seed}"
        keys |= {"task": self.task, "clients": self.clients, "devices": self.devices, "seed": seed}
        keys |= {"evaluation.test": "always", **self.settings}
        return fl.run(clock="virtual", out=folder, code=HERE, progress=False, **keys)

    def in_rounds(self, seed: int) -> fl.Run:
        keys = {"mode": "cohort", "sampling_rate": self.cohort / self.clients}
        keys |= {"strategy": "fedavg", "versions": self.rounds, "every_updates": self.cohort}
        return self.run("rounds", seed, **keys)

    def by_default(self, seed: int, seconds: float) -> fl.Run:
        versions = self.most_work * self.rounds
        keys = {"versions": versions, "max_minutes": seconds / 60, "concurrency": self.at_once}
        return self.run("default", seed, every_updates=2 * self.cohort, **keys)


HOSPITALS = Case("6 hospitals; the larger, the slower", "hospitals.py:Hospitals", 6, BY_SIZE, 30)
SMALL = [
    Case(
        "1 slow client has 83 %; 5 have wrong labels", "hospitals.py:OneLarge", 6, BY_SIZE, 30, 25
    ),
    HOSPITALS,
    Case("4 sites with their own classes and speeds", "hospitals.py:Four", 4, UNEQUAL, 30),
    Case("30 equal clients", "hospitals.py:Thirty", 30, BY_SIZE, 30),
    Case("100 clients of very different speeds", "hospitals.py:Hundred", 100, UNEQUAL, 10, 3),
]
CNN = {
    "training": ADAM,
    "partition": {"kind": "dirichlet-by-class", "examples_per_client": 200},
    "evaluation.examples": 2000,
}
SHAKESPEARE = {
    "training": ADAM | {"learning_rate": 0.003, "batch_size": 8},
    "partition": "natural",
    "evaluation.examples": 1000,
}
NETWORKS = [
    Case("mnist-cnn, 20 clients, unequal speeds", "mnist-cnn", 20, UNEQUAL, 12, 3, settings=CNN),
    Case(
        "shakespeare-gru, 20 of 658 roles",
        *("shakespeare-gru", 658, BY_SIZE, 8, 3),
        at_once=20,
        settings=SHAKESPEARE,
    ),
]


def curves(run: fl.Run):
    """Returns the evaluations in percent, by the run's time."""
    history = run.history.set_index("time_s").rename(columns={"accuracy_worst": "worst"})
    return 100 * history.reindex(columns=["accuracy", "worst"]).dropna(how="all")


def results(runs: list[fl.Run]) -> str:
    """Returns the accuracy and the worst client's accuracy at the end, as means of the runs."""
    ends = [found[found.index >= (1 - LAST) * found.index[-1]] for found in map(curves, runs)]
    means = (fmean(end[name].mean() for end in ends) for name in ("accuracy", "worst"))
    return " | ".join(f"{mean:.1f}" for mean in means).replace("nan", "–")


def sooner(run: fl.Run, rounds: fl.Run) -> float:
    """Returns how many times sooner the run has the accuracy that rounds have at half time."""
    ours, theirs = (curves(one)["accuracy"] for one in (run, rounds))
    target = theirs.iloc[len(theirs) // 2]
    times = [series.index[series >= target] for series in (theirs, ours)]
    return times[0][0] / times[1][0] if len(times[1]) else 0.0


def compare(cases: list[Case], seeds: tuple[int, ...]) -> None:
    print(f"| federation | {COLUMNS} | time used | sooner |")
    for case in cases:
        rounds = [case.in_rounds(seed) for seed in seeds]
        seconds = [run.summary["virtual_s"] for run in rounds]
        runs = list(map(case.by_default, seeds, seconds, strict=False))
        used = fmean(run.summary["virtual_s"] / s for run, s in zip(runs, seconds, strict=True))
        gain = fmean(map(sooner, runs, rounds, strict=False))
        row = (case.title, results(rounds), results(runs), f"{used:.0%}", f"{gain:.1f} ×")
        print(f"| {' | '.join(row)} |", flush=True)


def simulated() -> None:
    compare(SMALL, SEEDS)


def networks() -> None:
    compare(NETWORKS, SEEDS[:1])


def sites() -> None:
    """The first case with sites. Rounds are simulated, and need the large site's 3 s each."""
    case = SMALL[0]
    folder = RUNS / "sites"
    if not folder.exists():
        limits = f"versions = 100000\nmax_minutes = {3 * case.rounds / 60}"
        federate(case.task, case.clients, folder, limits)
    run = fl.load(folder)
    updates = run.clients["updates"].tolist()
    print(f"| updates of each site | {COLUMNS} |")
    print(f"| {updates} | {results([case.in_rounds(42)])} | {results([run])} |")


def federate(name: str, count: int, folder: Path, limits: str) -> None:
    """Runs an aggregator, an evaluator and the sites as processes on a private RabbitMQ."""
    names = [f"site-{number}" for number in range(count)]
    with (
        TemporaryDirectory() as scratch,
        Node(Path(scratch) / "node") as node,
        ExitStack() as stack,
    ):
        experiment = Path(scratch) / "sites.toml"
        experiment.write_text(
            f"[experiment]\n{limits}\n"
            f'[task]\nname = "{name}"\nclients = 0\n'
            f'[participation]\nidentity = "none"\nresidents = {names}\n'
        )

        def start(*words: str | Path) -> subprocess.Popen:
            command = [sys.executable, "-m", "fluffle", *words, "--broker", node.url]
            quiet = subprocess.DEVNULL
            process = stack.enter_context(subprocess.Popen(command, stdout=quiet, stderr=quiet))
            stack.callback(process.terminate)
            return process

        task = ("--task", f"{HERE}/{name}")
        start("evaluator", *task)
        for site in names:
            start("worker", "--client-id", site, *task)
        if start("aggregator", experiment, "--out", folder).wait():
            raise SystemExit("the aggregator has failed")


if __name__ == "__main__":
    parts = {part.__name__: part for part in (simulated, networks, sites)}
    for name in sys.argv[1:] or parts:
        parts[name]()
