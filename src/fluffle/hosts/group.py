"""All hosts of a run."""

import logging
import math
import re
import time
from collections.abc import Callable
from pathlib import Path

from fluffle.aggregator.ledger.host_rentals import MAX_GPUS, Rental, record_rentals
from fluffle.base.errors import UserError
from fluffle.base.output_files import explain_os_errors
from fluffle.hosts.host_supervisor import Host
from fluffle.hosts.hosts_file import Destination, HostsFile
from fluffle.hosts.job import HostJob

_log = logging.getLogger(__name__)

#: How long a run waits after it has lost its last host, in seconds.
PATIENCE_S = 600.0
#: How long hosts may take to confirm the end of their workers, in seconds.
_LEAVE_S = 10.0
_LOOK_S = 0.1
#: A command that is killed loses at most so many seconds of its hosts' hours.
_BILL_S = 10.0
#: How often to look whether the file of hosts has changed, in seconds.
_FILE_S = 1.0


class Hosts:
    """Prepares the hosts at the same time, and keeps workers on those that can train. The hosts
    are those that their file names at present.
    """

    def __init__(
        self,
        file: HostsFile,
        job: HostJob,
        logs: Path,
        patience_s: float = PATIENCE_S,
        bill: tuple[Path, float] | None = None,
    ) -> None:
        """logs: the folder that gets a log for each host.
        bill: the run folder that records for how long the hosts are held, and since when they are.
        """
        self._file = file
        self._job = job
        #: All hosts that the file has ever named, and those that it names now.
        self._hosts: list[Host] = []
        self._listed: dict[Destination, Host] = {}
        #: The number of each host's row in the table by machine.
        self._rows: dict[Host, int] = {}
        self._looked_at = -math.inf
        self._may_train = False
        self._logs = logs
        self._patience_s = patience_s
        self._bill = bill
        self._billed_at = -math.inf
        self._is_connecting = False
        #: When the first host was ready, or a host was last seen steady. None: none was ready.
        self._ready_at: float | None = None

    def absences(self) -> dict[str, float]:
        """As ``Host.absences``, for all listed hosts."""
        return dict(pair for host in self._listed.values() for pair in host.absences().items())

    def prepare(self) -> None:
        """Begin to install and check the hosts, unless this has begun. No worker takes a turn."""
        if self._is_connecting:
            return
        with explain_os_errors(f"make the folder {self._logs}"):
            self._logs.mkdir(parents=True, exist_ok=True)
        self._is_connecting = True
        self._follow_file()
        if self._bill is not None:
            for host in self._hosts:
                host.added_at = self._bill[1]

    def wait_for_first(self, show: Callable[[list[tuple[str, str]]], None]) -> None:
        """Returns when a host is ready. Raises: UserError if all have failed.

        show: gets each host's name and what it does, several times a second.
        """
        while self._ready_at is None:
            show([(str(place), host.log.status) for place, host in self._listed.items()])
            time.sleep(_LOOK_S)
            self.check()

    def start(self) -> None:
        """Let the workers take turns, also those that are ready later."""
        self.prepare()
        self._may_train = True
        for host in self._hosts:
            host.may_train.set()

    def check(self) -> None:
        """Raises: UserError if no host has been able to train, or none has come back in time."""
        for host in self._hosts:
            if host.error is not None:
                raise host.error
        now = time.monotonic()
        if self._is_connecting and now - self._looked_at >= _FILE_S:
            self._looked_at = now
            self._file.look_again()
            self._follow_file(is_edit=True)
        if now - self._billed_at >= _BILL_S:
            self._record_hours()
        if any(host.is_ready for host in self._hosts):
            if self._ready_at is None or any(host.is_steady for host in self._hosts):
                self._ready_at = now
        elif self._is_connecting and all(host.cause for host in self._listed.values()):
            causes = (f"Host {place}: {host.cause}" for place, host in self._listed.items())
            cause = next(causes, f"{self._file.path} names no host. Add one.")
            if self._ready_at is None:
                raise UserError(f"No host can train. {cause} The logs are in {self._logs}.")
            if now - self._ready_at > self._patience_s:
                raise UserError(
                    f"No host has trained for {self._patience_s / 60:.0f} minutes. {cause} Then "
                    "repeat the command, to continue the run."
                )

    def leave(self) -> None:
        """Let all workers end when they have sent what they are working on."""
        for host in self._hosts:
            host.leave()

    def stop(self) -> None:
        """End all workers. The turns that they have not finished return to the broker."""
        for host in self._hosts:
            host.stop()
        deadline = time.monotonic() + _LEAVE_S
        for host in self._hosts:
            host.join(deadline)
        self._record_hours()

    def _follow_file(self, is_edit: bool = False) -> None:
        lines = self._file.destinations
        added = [one for one in lines if one not in self._listed]
        machines = {(one.host, one.port) for one in lines}
        for host in self._hosts:
            host.is_unlisted = (host.destination.host, host.destination.port) not in machines
        for old in [one for one in self._listed if one not in lines]:
            host = self._listed.pop(old)
            if edited := [one for one in added if (one.host, one.port) == (old.host, old.port)]:
                _log.info(f"host {old} has new settings, so it starts again after its work.")
                added.remove(edited[0])
                self._listed[edited[0]] = host
                host.change(edited[0])
            else:
                what = f"host {old}" if host.is_unlisted else f"a line of host {old}"
                _log.info(f"{what} is no longer listed, so it leaves after its work.")
                host.leave()
        for destination in added:
            if is_edit:
                _log.info(f"host {destination} is now listed, so it joins.")
            host = Host(destination, self._label_for(destination), self._job, self._logs)
            self._rows[host] = self._row_for(destination)
            self._hosts.append(host)
            self._listed[destination] = host
            if self._may_train:
                host.may_train.set()
            host.start()

    def _row_for(self, destination: Destination) -> int:
        """A host that is listed again gets its earlier row."""
        own = {row for one, row in self._rows.items() if one.destination.words == destination.words}
        taken = {self._rows[host] for host in self._listed.values()}
        return min(own - taken, default=max(self._rows.values(), default=0) + 1)

    def _label_for(self, destination: Destination) -> str:
        place = f"{destination.host[-50:]}-{destination.port or ''}"
        label = re.sub(r"[^A-Za-z0-9.]+", "-", place).strip("-")
        is_taken = any(host.label == label for host in self._hosts)
        return f"{label}_{len(self._hosts) + 1}" if is_taken else label

    def _record_hours(self) -> None:
        if self._bill is None or not self._is_connecting:
            return
        self._billed_at = time.monotonic()
        names = {row: str(host.destination) for host, row in self._rows.items()}
        rentals = []
        for host, row in self._rows.items():
            name = names[row]
            if [*names.values()].count(name) > 1:  # options of ssh can lead to several machines
                name += f" ({row})"
            rentals.append(_rental_of(host, name, self._job))
        record_rentals(self._bill[0], rentals)


def _rental_of(host: Host, name: str, job: HostJob) -> Rental:
    found = host.preparation
    gpus = found.gpus.names[:MAX_GPUS]
    return Rental(
        host=name,
        worker=host.name,
        gpus=len(gpus),
        began_at=host.added_at,
        ended_at=host.ended_at or time.time(),
        cards=gpus,
        driver=found.gpus.driver,
        python=found.python,
        packages=found.packages,
        variables=[variable for variable, _ in host.destination.variables],
        tallies=[job.tallies[worker] for worker in host.workers],
    )
