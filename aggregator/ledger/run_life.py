"""The one rule for whether a run is alive, silent or over. All commands and pages ask here.

A ledger or a snapshot records "running" until its leader records an end, which a killed leader
cannot do. The status then stays "running", because a program that waits for the run's end must not
take a restart for it. Two more facts decide on the run's *lapse*, which displays show instead:

    the leader's process    heard in time    heard too long ago
    is there                none             silent, if it owes heartbeats
    is unknown              none             interrupted
    is gone                 interrupted      interrupted
"""

import time
from pathlib import Path
from typing import Literal, NamedTuple

from fluffle.aggregator.ledger.checksum import is_sealed
from fluffle.aggregator.ledger.leader_file import LeaderRecord, last_leader
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.schemas.wire.run_status import LIVE, MAX_BYTES, RunStatus, parse_run_status

#: A leader that was heard longer ago, in seconds, has missed about as many heartbeats.
SILENT_S = 10.0

Lapse = Literal["silent", "interrupted"]


class Life(NamedTuple):
    """How a run stands at one moment."""

    #: "running", "stopped", "finished", "failed" or "aborted".
    status: str
    #: The leader's last sign of life, in seconds since 1970.
    heard_at: float
    lapse: Lapse | None = None
    #: The leader's snapshot, as long as it describes the present.
    live: RunStatus | None = None
    leader: LeaderRecord | None = None

    @property
    def word(self) -> str:
        """What displays call the run."""
        return self.lapse or self.status


class Recorded(NamedTuple):
    """What a ledger says about its run's life."""

    status: str
    run_id: str
    epoch: int
    #: The time of the newest version, or else of the run's start.
    at: float

    @classmethod
    def of(cls, ledger: LedgerReader) -> Recorded:
        """Read it from a ledger that has a run."""
        meta = ledger.meta
        newest = ledger.query("SELECT made_at FROM versions ORDER BY version DESC LIMIT 1")
        at = newest[0][0] if newest else float(meta.get("created_at", 0))
        return cls(meta["status"], meta["run_id"], int(meta.get("epoch", 0)), at)


def life_of(status: str, heard_at: float, is_there: bool | None, live: RunStatus | None) -> Life:
    """status: as recorded. is_there: None if unknown. live: the leader's last snapshot."""
    if status != "running":
        return Life(status, heard_at)
    is_late = time.time() - heard_at > SILENT_S
    if is_there is False or (is_there is None and is_late):
        return Life(status, heard_at, "interrupted")
    # A simulation writes no snapshot while it waits for a training.
    if is_late and live is not None and not live.virtual:
        return Life(status, heard_at, "silent")
    return Life(status, heard_at, live=live)


def life_in(folder: Path, recorded: Recorded) -> Life:
    """Returns how the run in this folder stands now."""
    if recorded.status != "running":
        return Life(recorded.status, recorded.at)
    leader = last_leader(folder)
    is_there = leader.is_alive if leader else None
    has_left = (leader is not None and leader.has_left) or is_sealed(folder / LEDGER)
    live = _snapshot_in(folder, recorded)
    heard_at = max(recorded.at, live.at if live else 0.0)
    status = "stopped" if has_left and not is_there else "running"
    return life_of(status, heard_at, is_there, live)._replace(leader=leader)


def _snapshot_in(folder: Path, recorded: Recorded) -> RunStatus | None:
    try:
        with (folder / LIVE).open("rb") as file:
            live = parse_run_status(file.read(MAX_BYTES + 1))
    except OSError:
        return None
    # A killed leader leaves its last snapshot behind.
    is_current = live and (live.run_id, live.epoch) == (recorded.run_id, recorded.epoch)
    return live if is_current else None
