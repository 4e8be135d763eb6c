"""Computes the table by machine: for how long each was held, and what it has done in this time.

A machine is a worker. With ``fluffle run --hosts``, it is a host or one of a host's GPUs, whatever
the names of its workers were.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from fluffle.aggregator.coordinator.effects import NO_WORKER
from fluffle.aggregator.ledger.facts.worker_totals import WorkerTotals
from fluffle.aggregator.ledger.host_rentals import read_rentals
from fluffle.aggregator.ledger.machine_records import End, Faults, Stay
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas.codec import one_line

#: A beginning and an end, in seconds since 1970.
Span = tuple[float, float]

#: An idle worker reports once a minute. So one that was heard within this time, in seconds, before
#: its leader's end was still there.
_HEARD_S = 90.0
#: A worker that the next leader hears within this time, in seconds, has waited for it. After a
#: longer pause, its name may belong to a machine that was rented anew.
_RESTART_S = 900.0
#: The workers that ``fluffle run`` starts on its own machine. They end with their aggregator.
_LOCAL = re.compile(r"worker-\d+")
_LOST = "the worker has vanished. It was killed, or its machine went down or was cut off"


@dataclass
class Machine:
    """What one machine has cost and done."""

    name: str
    #: The times in which it was held. They do not overlap.
    held: list[Span] = field(default_factory=list)
    #: The totals of its workers. A host has a new worker in each command.
    work: list[WorkerTotals] = field(default_factory=list)
    device: str = ""
    #: None if no leader has recorded it.
    slots: int | None = None
    #: All failures, those that were not just a client's, and the last error of these.
    failures: int = 0
    own_failures: int = 0
    error: str = ""

    @property
    def hours(self) -> float:
        """For how long it was held."""
        return sum(ended - began for began, ended in self.held) / 3600

    @property
    def updates(self) -> int:
        """The number of its recorded updates."""
        return sum(one.updates for one in self.work)

    @property
    def is_site(self) -> bool:
        """Whether it is a site, and no pooled worker."""
        return any(one.is_site for one in self.work)

    def row(self) -> dict[str, Any]:
        """Returns its row in summaries and data frames. An unknown value is None."""
        transfers_s = [one.down.seconds + one.up.seconds for one in self.work if one.has_times]
        return {
            "machine": one_line(self.name),
            "device": one_line(self.device) or None,
            "slots": self.slots,
            "hours": round(self.hours, 6),
            "training": self._share(sum(one.train_s for one in self.work)),
            "transfers": self._share(sum(transfers_s)) if transfers_s else None,
            "updates": self.updates,
            "failures": self.failures,
            "own_failures": self.own_failures,
            "error": one_line(self.error) or None,
        }

    def _share(self, seconds: float) -> float | None:
        if self.slots is None and self.work:
            whole_s = sum(one.slot_s for one in self.work)
        else:
            whole_s = 3600 * self.hours * (self.slots or 1)
        return round(min(1.0, seconds / whole_s), 4) if whole_s else None


def machines(ledger: LedgerReader, work: Mapping[str, WorkerTotals]) -> list[Machine]:
    """Returns the machines; none under the virtual clock. Those with failures of their own come
    first, and then those with the fewest updates for each hour.

    work: the totals of all updates, by worker.
    """
    if ledger.meta.get("clock") == "virtual":
        return []
    of_worker = _of_hosts(ledger.folder)
    on_hosts = set(of_worker)

    def machine_of(worker: str) -> Machine:
        return of_worker.setdefault(worker, Machine(worker))

    stays = defaultdict(list)
    for stay in ledger.worker_stays():
        if stay.end and not stay.slots:  # the worker has only stood by
            continue
        stays[stay.worker].append(stay)
        machine = machine_of(stay.worker)
        machine.slots, machine.device = stay.slots, stay.device or machine.device
    for worker, totals in work.items():
        machine_of(worker).work.append(totals)
    ends = _ends_of_epochs(ledger, work.values(), stays.values())
    for worker in of_worker.keys() - on_hosts:
        of_worker[worker].held = _presence(stays[worker], work.get(worker, WorkerTotals()), ends)
    pooled = "SELECT worker, TOTAL(times) FROM failures WHERE client NOT GLOB '*[^0-9]*' GROUP BY 1"
    for worker, times in ledger.query(pooled):
        if worker != NO_WORKER:
            machine_of(worker).failures += int(times)
    recorded: Counter[str] = Counter()
    for worker, faults in _own_faults(ledger, stays).items():
        machine = machine_of(worker)
        recorded[machine.name] += faults.times
        # The host and the ledger may both have counted a crash.
        machine.own_failures = max(machine.own_failures, recorded[machine.name])
        machine.error = faults.reason
    return _ranked(of_worker)


def _own_faults(ledger: LedgerReader, stays: Mapping[str, Sequence[Stay]]) -> dict[str, Faults]:
    """A worker that dies between two turns reports no crash, so only its loss tells."""
    found = ledger.worker_faults()
    for worker, its_stays in stays.items():
        if losses := sum(stay.end == End.LOST for stay in its_stays):
            faults = found.setdefault(worker, Faults(worker, reason=_LOST))
            faults.times = max(faults.times, losses)
    return found


def machines_of_sweep(folder: Path) -> list[Machine]:
    """As ``machines``, for the hosts of the sweep in this folder."""
    of_worker = _of_hosts(folder)
    for rental in read_rentals(folder):
        for number, tally in enumerate(rental.tallies):
            gpus = rental.gpus or 1
            machine = of_worker[f"{rental.worker}-{number % gpus}"]
            machine.work.append(WorkerTotals(tally.updates, tally.train_s))
            machine.slots = len(rental.tallies) // gpus
            machine.device = ", ".join(dict.fromkeys(rental.cards)) or machine.device
    return _ranked(of_worker)


def _ranked(of_worker: Mapping[str, Machine]) -> list[Machine]:
    found = {id(machine): machine for machine in of_worker.values()}.values()
    for machine in found:
        machine.held = _union(machine.held)
        machine.failures += machine.own_failures
    return sorted(found, key=lambda m: (-m.own_failures, m.updates / (m.hours or 1e-9), m.name))


def _of_hosts(folder: Path) -> dict[str, Machine]:
    """Returns the machine of each worker on a host. It is held for the whole of each command."""
    by_host = defaultdict(list)
    for rental in read_rentals(folder):
        by_host[rental.host].append(rental)
    found: dict[str, Machine] = {}
    for host, rentals in by_host.items():
        # A command that has ended during the installation has not learned the number of GPUs.
        gpus = max(1, *(rental.gpus for rental in rentals))
        for number in range(gpus):
            held = [(r.began_at, r.ended_at) for r in rentals if number < (r.gpus or gpus)]
            machine = Machine(f"{host} GPU {number}" if gpus > 1 else host, held)
            for tally in (one for r in rentals for one in r.tallies[number::gpus]):
                machine.own_failures += tally.failures
                machine.error = tally.error or machine.error
            found |= {f"{rental.worker}-{number}": machine for rental in rentals}
    return found


def _ends_of_epochs(
    ledger: LedgerReader, work: Iterable[WorkerTotals], stays: Iterable[Sequence[Stay]]
) -> dict[int, float]:
    """Returns the last known time of each leader."""
    times = [(epoch, one.made_at) for totals in work for epoch, one in totals.by_epoch.items()]
    times += [(stay.epoch, stay.heard_at) for of_worker in stays for stay in of_worker]
    times += ledger.query(
        "SELECT epoch, made_at + ? - elapsed_s FROM versions ORDER BY version DESC LIMIT 1",
        float(ledger.meta.get("elapsed_s", 0)),
    )
    return dict(sorted(times))


def _presence(stays: Sequence[Stay], work: WorkerTotals, ends: Mapping[int, float]) -> list[Span]:
    """Returns when a worker was there. If a leader has not recorded it, its updates tell."""
    logged = {stay.epoch for stay in stays}
    spans = [(a.began_at, a.made_at) for epoch, a in work.by_epoch.items() if epoch not in logged]
    for stay in stays:
        until = stay.heard_at
        if not stay.end:
            if stay.epoch in work.by_epoch:  # a worker of an earlier release is seldom heard
                until = max(until, work.by_epoch[stay.epoch].trained_at)
            if ends[stay.epoch] - until <= _HEARD_S:
                until = ends[stay.epoch]
        spans.append((stay.began_at, until))
    for stay, later in pairwise(stays):
        has_waited = not stay.end and later.began_at - ends[stay.epoch] <= _RESTART_S
        if has_waited and not _LOCAL.fullmatch(stay.worker):
            spans.append((stay.began_at, later.began_at))
    return spans


def _union(spans: Iterable[Span]) -> list[Span]:
    merged: list[Span] = []
    for began, ended in sorted(spans):
        if merged and began <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(ended, merged[-1][1])
        elif began < ended:
            merged.append((began, ended))
    return merged
