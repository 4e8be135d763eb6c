"""Histories of a sweep's hosts. Their oracle is the result of one healthy machine."""

import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from fluffle.aggregator.coordinator.blame import MAX_CRASHES, backoff_s
from fluffle.simulation.training_errors import TrainingErrors
from fluffle.sweeps.backends import PAUSED
from fluffle.sweeps.run_execution import RunOutcome
from fluffle.sweeps.run_queue import AWAY_S, Attempt, RunQueue, Stretch

TRAININGS, CLIENTS = 24, 4


@dataclass
class Run:
    #: What client 3 needs of a GPU, and what the process needs of its host.
    gpu: int = 1
    memory: int = 1
    bad_client: str = ""
    fails_at: int = -1


@dataclass
class Worker:
    name: str
    gpu: int = 2
    memory: int = 2
    lacks: str = ""
    is_broken: bool = False
    #: The trainings of its life that fail by chance.
    mishaps: set[int] = field(default_factory=set)
    trainings: int = 0

    def do(self, run: Run, folder: bytes, length: int) -> Attempt | None:
        """A folder has a byte for each training so far. Returns None for a crash."""
        if run.memory > self.memory:
            return None
        errors = TrainingErrors()
        for at in range(len(folder), min(TRAININGS, len(folder) + length)):
            if self.is_broken or at == run.fails_at:
                why = "ECC error" if self.is_broken else "a bug"
                return Attempt(self.name, RunOutcome("failed", why, [], folder), errors)
            client = str((at + folder.count(b"x") // 2) % CLIENTS)  # failures change what follows
            self.trainings += 1
            causes = {
                f"bad label in /home/{self.name}/data": client == run.bad_client,
                "out of memory": client == "3" and run.gpu > self.gpu,
                "no such file": client == self.lacks,
                "timed out": self.trainings in self.mishaps,
            }
            error = next((cause for cause, holds in causes.items() if holds), None)
            errors.add(client, error)
            folder += b"x" if error else b"."
        status = "finished" if len(folder) == TRAININGS else PAUSED
        return Attempt(self.name, RunOutcome(status, "", [], folder), errors)


def alone(run: Run) -> tuple[str, bytes | None]:
    attempt = Worker("healthy-0").do(run, b"", TRAININGS)
    return (attempt.outcome.status, attempt.outcome.folder) if attempt else ("failed", None)


def sweep(runs: list[Run], workers: list[Worker], rng: random.Random, is_calm: bool = False):
    """Returns the results, each worker's attempts, and its blames. A step is a second."""
    queue, results, attempts, blamed = RunQueue(), {}, Counter(), Counter()
    folders = {Stretch(str(number)): b"" for number in range(len(runs))}
    queue.waiting += folders
    back_at = {one.name: 0 if is_calm else rng.choice([0, 0, 20, 200]) for one in workers}
    lost_at, busy = {}, {}
    for now in range(50_000):
        may_sleep = not is_calm and len(queue.connected) == len(workers)
        sleep_s = 300 * (may_sleep and rng.random() < 0.02)  # of the centre
        for worker in rng.sample(workers, len(workers)):
            name = worker.name
            if name not in queue.connected:
                if now >= back_at[name]:
                    queue.join(name, worker.memory)
                    lost_at.pop(name, None)
            elif sleep_s or (not is_calm and rng.random() < 0.02):
                queue.connected.remove(name)
                lost_at[name], back_at[name] = now - 0.5, now + sleep_s + rng.randint(1, 60)
                if worker is not workers[0] and rng.random() < 0.2:
                    back_at[name] = 10**9
                queue.waiting[:0] = filter(None, [busy.pop(name, None)])
            elif not busy.get(name):
                busy[name] = queue.take(name, now)
            elif is_calm or rng.random() < 0.4:
                stretch = busy.pop(name)
                attempts[name] += 1
                length = TRAININGS if is_calm else rng.randint(0, 2 * TRAININGS)
                if attempt := worker.do(runs[int(stretch.run)], folders[stretch], length):
                    queue.answered(stretch, attempt)
                else:
                    queue.crashed(stretch, name, "killed")
        queue.expect({name: now - lost_at.get(name, now) for name in back_at}, now)
        for stretch, best, blames in queue.settle(now):
            blamed.update(one.worker for one in blames)
            if best.outcome.status == PAUSED:
                queue.waiting.append(further := Stretch(stretch.run))
                folders[further] = best.outcome.folder
            else:
                results[int(stretch.run)] = best.outcome.status, best.outcome.folder
        if len(results) == len(runs):
            return [results[number] for number in range(len(runs))], attempts, blamed
    raise AssertionError("the sweep does not end")


def check_history(seed: int) -> None:
    rng = random.Random(seed)
    needs = [1, 1, 1, 2, 2, 3]
    runs = [
        Run(*rng.choices(needs, k=2), rng.choice(["", "", "1"]), rng.choice([-1, -1, -1, 0, 9]))
        for _ in range(rng.randint(1, 8))
    ]
    workers = [Worker("good-0", mishaps=set(rng.sample(range(60), rng.randint(0, 1))))]
    for host in range(rng.randint(0, 5)):
        memory = rng.randint(1, 2)
        for gpu in range(rng.randint(1, 2)):
            faults = rng.choice(["", "", "2"]), rng.random() < 0.2, set(rng.sample(range(200), 3))
            workers.append(Worker(f"host{host}-{gpu}", rng.randint(1, 2), memory, *faults))
    results, _, blamed = sweep(runs, workers, rng)
    for run, (status, folder) in zip(runs, results, strict=True):
        assert status == alone(run)[0], seed
        assert status == "failed" or folder == alone(run)[1], seed
    assert blamed["good-0"] <= len(workers[0].mishaps), seed


@pytest.mark.parametrize("seeds", [30, pytest.param(1000, marks=pytest.mark.nightly)])
def test_any_history_gives_the_results_of_one_healthy_machine(seeds: int) -> None:
    for seed in range(seeds):
        check_history(seed)


def calm(runs: list[Run], hosts: int, **keys):
    workers = [Worker(f"host{number}-0", **keys) for number in range(hosts)]
    return sweep(runs, workers, random.Random(0), is_calm=True)


def test_a_client_that_fails_everywhere_does_not_multiply_the_work() -> None:
    _, attempts, blamed = calm([Run(bad_client="1")] * 30, hosts=6)
    assert attempts.total() <= 30 + 6
    assert not blamed


@pytest.mark.parametrize("hosts", [1, 2, 8])
def test_a_deadly_run_gets_a_few_tries(hosts: int) -> None:
    results, attempts, _ = calm([Run(memory=3)], hosts)
    assert (results, attempts.total()) == ([("failed", None)], MAX_CRASHES)
    assert len(attempts) == min(hosts, MAX_CRASHES)


@pytest.mark.parametrize("hosts", [1, 3])
def test_an_error_that_every_host_has_once_does_not_count(hosts: int) -> None:
    assert calm([Run()], hosts, mishaps={1})[0] == [alone(Run())]


def test_a_pause_grows_and_ends_and_a_better_worker_is_awaited() -> None:
    queue = RunQueue()
    small, big = Worker("small-0", gpu=1), Worker("big-0")
    for worker in (small, big):
        queue.join(worker.name, 1)

    def work(run: Run, *workers: Worker) -> list:
        stretch = Stretch("run")
        for worker in workers:
            queue.waiting.clear()
            queue.answered(stretch, worker.do(run, b"", TRAININGS))
        return [*queue.settle(0)]

    def gets_work(now: float) -> bool:
        queue.waiting = [Stretch("next")]
        return queue.take(small.name, now) is not None

    for blames in (1, 2, 3):
        work(Run(gpu=2), small, big)
        assert (gets_work(backoff_s(blames) - 1), gets_work(backoff_s(blames))) == (False, True)
    work(Run(), small)
    work(Run(gpu=2), small, big)
    assert (gets_work(0), gets_work(backoff_s(1))) == (False, True)
    queue.connected.remove(big.name)
    assert gets_work(0)
    queue.expect({small.name: 0, big.name: 2 * AWAY_S}, 0)
    assert not work(Run(gpu=2), small, small)
