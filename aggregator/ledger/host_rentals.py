"""Reads and writes ``hosts.json``: for how long each command with ``--hosts`` has held each host,
and with what the host has trained.

This is a file beside the ledger, because a host costs money before a ledger exists.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, ValidationError

from fluffle.base.durable_files import replace_file

HOSTS = "hosts.json"
#: A host reports its number of GPUs itself, and each gets a row.
MAX_GPUS = 64


class WorkerTally(BaseModel):
    """What no ledger knows of a host's worker."""

    #: How often it has died, was away, or has spoiled a sweep's run, and the last cause.
    failures: int = 0
    error: str = ""
    #: Its work that has counted in a sweep.
    updates: int = 0
    train_s: float = 0.0

    def fail(self, error: str, times: int = 1) -> None:
        """Count a failure."""
        self.failures += times
        self.error = error


class Rental(BaseModel):
    """One host in one command. Times are in seconds since 1970."""

    model_config = ConfigDict(allow_inf_nan=False)

    #: The host as the user has named it.
    host: str
    #: Its workers are named ``WORKER-0``, ``WORKER-1``, …: one for each GPU, and at least one.
    worker: str
    gpus: int = Field(le=MAX_GPUS)
    began_at: float
    ended_at: float
    #: The names of its GPUs, and the version of NVIDIA's driver.
    cards: list[str] = []
    driver: str = ""
    #: The versions of its Python and of all packages. Empty if it has installed nothing.
    python: str = ""
    packages: dict[str, str] = {}
    #: The names of the environment variables that its line and the exports have set.
    variables: list[str] = []
    #: One for each worker. Releases up to 0.8.0 have none.
    tallies: list[WorkerTally] = []


_RENTALS = TypeAdapter(list[Rental])


def read_rentals(folder: Path) -> list[Rental]:
    """Returns the rentals of all commands. Without a readable file, there are none."""
    try:
        return _RENTALS.validate_json((folder / HOSTS).read_bytes())
    except OSError, ValidationError:
        return []


def record_rentals(folder: Path, rentals: Sequence[Rental]) -> None:
    """Record the rentals of one command. They replace what this command has recorded before."""
    starts = {one.began_at for one in rentals}
    earlier = [one for one in read_rentals(folder) if one.began_at not in starts]
    with suppress(OSError):  # the ledger reports a full disk
        replace_file(folder / HOSTS, _RENTALS.dump_json([*earlier, *rentals], indent=1) + b"\n")
