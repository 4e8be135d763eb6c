"""Compares runs that set no key of [aggregation] with synchronous rounds of as many updates.

    python benchmarks/defaults/equal_work.py [plain] [simulated] [slots] [sites] [quorums]

Prints the tables of README.md. The runs stay in runs/defaults, so a second call continues.
"""

import sys
from dataclasses import dataclass
from pathlib import Path

from measure import HERE, RUNS, UNEQUAL, federate

import fluffle as fl

REGRESSION = "regression.py:Regression"
#: The number of rounds, and of each client's updates in the mean.
ROUNDS = 12
OPTIMIZERS = {"SGD": ("sgd", 0.1), "Adam": ("adam", 0.001)}
PARTITIONS = {"IID": "iid", "Dirichlet": "dirichlet-by-class"}


@dataclass(frozen=True)
class Case:
    task: str
    clients: int
    partition: str = "IID"
    optimizer: str = "Adam"
    examples_per_client: int | None = None

    def __str__(self) -> str:
        if self.task == REGRESSION:
            return f"regression | {self.clients}"
        return f"{self.task}, {self.partition}, {self.optimizer} | {self.clients}"

    def settings(self) -> dict:
        settings = {
            "task": {"name": self.task, "clients": self.clients},
            "evaluation": {"test": "always", "every_updates": self.clients},
        }
        if self.task != REGRESSION:
            optimizer, rate = OPTIMIZERS[self.optimizer]
            settings["training"] = {"optimizer": optimizer, "learning_rate": rate, "epochs": 1}
            settings["partition"] = {
                "kind": PARTITIONS[self.partition],
                "examples_per_client": self.examples_per_client,
            }
        return settings

    def run(self, name: str, **changes) -> fl.Run:
        """Runs the case until each client has ROUNDS updates in the mean."""
        tables = {key: changes.pop(key) for key in [*changes] if key in fl.Experiment.model_fields}
        settings = self.settings() | tables
        quorum = fl.Experiment.model_validate(settings).quorum
        folder = RUNS / "-".join(str(self).replace(",", "").replace("|", "").split()) / name
        changes = {"clock": "virtual", "versions": ROUNDS * self.clients // quorum} | changes
        return fl.run(settings, out=folder, code=HERE, progress=False, **changes)

    def rounds(self) -> fl.Run:
        return self.run(
            "rounds",
            participation={"mode": "cohort", "assignment_deadline_s": 1e6},
            aggregation={"strategy": "fedavg", "deadline_s": 1e6},
            devices=UNEQUAL,
        )


CASES = [
    Case("mnist-mlp", 4, "IID", "SGD"),
    Case("mnist-mlp", 4, "Dirichlet", "Adam"),
    Case("mnist-mlp", 10, "Dirichlet", "SGD"),
    Case("mnist-mlp", 30, "IID", "Adam"),
    Case("mnist-mlp", 100, "IID", "Adam"),
    Case("mnist-mlp", 100, "Dirichlet", "SGD"),
    Case("mnist-mlp", 1000, "Dirichlet", "SGD"),
    Case("mnist-cnn", 20, "Dirichlet", "Adam", examples_per_client=200),
    Case(REGRESSION, 4),
    Case(REGRESSION, 100),
    Case(REGRESSION, 1000),
]


def curve(run: fl.Run):
    """Returns accuracy or R², in percent, by the run's time."""
    history = run.history.set_index("time_s")
    return 100 * history["accuracy" if "accuracy" in history else "r2"].dropna()


def result(run: fl.Run) -> str:
    return f"{curve(run).iloc[-1]:.1f}"


def result_after(run: fl.Run, updates: int) -> str:
    """Returns the result of the version whose number of updates is nearest to this one."""
    totals = run.history.set_index("time_s")["updates_total"]
    found = curve(run)
    return f"{found[(totals[found.index] - updates).abs().idxmin()]:.1f}"


def sooner(run: fl.Run, rounds: fl.Run) -> str:
    """Returns how many times sooner the run has the result that rounds have at half time."""
    target = curve(rounds).iloc[ROUNDS // 2] - 0.1
    times = [series.index[series >= target] for series in (curve(rounds), curve(run))]
    return f"{times[0][0] / times[1][0]:.1f} ×" if len(times[1]) else "–"


#: A task, its clients, the number of rounds, and further keys.
PLAIN = [
    ("fashion-mlp", 20, 12, {}),
    ("mnist-mlp", 100, 10, {}),
    ("fashion-mlp", 50, 12, {"partition": "dirichlet-by-class", "alpha": 0.5}),
]


def plain_accuracy(folder: Path, task: str, clients: int, rounds: int, keys: dict) -> float:
    """Returns the last accuracy, in percent."""
    keys = {"task": task, "clients": clients, "versions": rounds, "every_updates": 1000} | keys
    return 100 * fl.run(out=folder, clock="virtual", progress=False, **keys).accuracy


def plain() -> None:
    print("| task | clients | rounds | default |")
    for task, clients, rounds, keys in PLAIN:
        in_rounds = keys | {"strategy": "fedavg", "mode": "cohort"}
        theirs = plain_accuracy(RUNS / f"plain-rounds-{clients}", task, clients, rounds, in_rounds)
        ours = plain_accuracy(RUNS / f"plain-{clients}", task, clients, rounds, keys)
        print(f"| {task} | {clients} | {theirs:.1f} | {ours:.1f} |", flush=True)


def simulated() -> None:
    print("| task | clients | rounds | default, equal speeds | default, unequal speeds | sooner |")
    for case in CASES:
        rounds = case.rounds()
        equal = case.run("equal")
        # A round without its stragglers has at least half of the updates.
        unequal = case.run("unequal", devices=UNEQUAL, versions=2 * ROUNDS, every_updates=1)
        ends = result(rounds), result(equal), result_after(unequal, ROUNDS * case.clients)
        results = " | ".join(ends)
        print(f"| {case} | {results} | {sooner(unequal, rounds)} |", flush=True)


def slots() -> None:
    case = Case("mnist-mlp", 30, "IID", "Adam")
    print("| slots | updates | default |")
    for count in (1, 10, 30):
        run = case.run(f"slots-{count}", clock="real", slots=count)
        print(f"| {count} | {run.summary['updates_counted']} | {result(run)} |", flush=True)


def sites() -> None:
    count = 12
    folder = RUNS / "regression-sites"
    if not folder.exists():
        federate(REGRESSION, count, folder, f"versions = {ROUNDS}")
    run = fl.load(folder)
    print("| sites | updates | rounds | default |")
    rounds = result(Case(REGRESSION, count).rounds())
    print(f"| {count} | {run.summary['updates_counted']} | {rounds} | {result(run)} |")


def quorums() -> None:
    case = Case("mnist-mlp", 30, "IID", "Adam")
    print("| quorum | fedbuff | default strategy |")
    for quorum in (3, 8, 10, 15):
        fedbuff = case.run(
            f"fedbuff-{quorum}", aggregation={"strategy": "fedbuff", "quorum": quorum}
        )
        default = case.run(f"default-{quorum}", aggregation={"quorum": quorum})
        print(f"| {quorum} | {result(fedbuff)} | {result(default)} |", flush=True)


if __name__ == "__main__":
    parts = {part.__name__: part for part in (plain, simulated, slots, sites, quorums)}
    for name in sys.argv[1:] or parts:
        parts[name]()
