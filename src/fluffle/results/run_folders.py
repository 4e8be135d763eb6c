"""Creates run folders, checks a folder before a run uses it, and reads the summary of the run in a
folder.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from fluffle.aggregator.ledger.disk import explain_folder_errors, make_folder, write_error
from fluffle.aggregator.ledger.host_rentals import HOSTS
from fluffle.aggregator.ledger.orphan_files import refuse_without_run
from fluffle.aggregator.ledger.reader import LEDGER, NoRun
from fluffle.aggregator.ledger.rollback import ROLLBACK
from fluffle.aggregator.ledger.summary import SUMMARY, empty_summary, summarise
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.base.durable_files import make_folders
from fluffle.base.private_folders import PRIVATE
from fluffle.helper.service import FOLDER as HELPER
from fluffle.schemas import UserError
from fluffle.schemas.run_names import safe_name
from fluffle.schemas.weights.client_states import STATES

#: The folder for the queues of ``--broker local``, in the run folder.
NODE = "rabbitmq"
#: Files that a run's folder may have before its ledger is created.
_LEFT = (NODE, STATES, HELPER, ROLLBACK, HOSTS, "logs", "lost+found")


def new_folder(name: str) -> Path:
    """Create a folder for a new run: ``runs/NAME-DATE-TIME``, with a number if this name exists.

    Raises: UserError if this user cannot write here.
    """
    first = folder = Path("runs") / f"{safe_name(name)}-{time.strftime('%Y%m%d-%H%M%S')}"
    with explain_folder_errors(first.parent):
        make_folders(first.parent)
    for number in count(2):
        try:
            folder.mkdir(PRIVATE)  # if several processes try, one succeeds
            break
        except FileExistsError:
            folder = first.with_name(f"{first.name}-{number}")
        except OSError:
            make_folder(folder)  # raises a UserError
    return folder


@contextmanager
def run_folder(given: Path | None, name: str) -> Iterator[Path]:
    """Inside this context, use the folder that the user has chosen, or a new one. Yields it.

    If the user has chosen no folder and the run does not start, the new folder is removed.
    """
    had_runs = Path("runs").exists()
    folder = given or new_folder(name)
    try:
        yield folder
    finally:
        if given is None:
            with suppress(OSError):  # it contains a run
                folder.rmdir()
                if not had_runs:
                    folder.parent.rmdir()


def check_folder(folder: Path) -> None:
    """Check that the folder is empty or contains a run."""
    if (folder / LEDGER).exists():
        return
    try:
        found = sorted(path.name for path in folder.iterdir())
    except OSError:
        return  # it does not exist or is not a folder; creating it reports the error
    refuse_without_run(folder)
    if others := [name for name in found if name not in _LEFT and not name.startswith(".")]:
        raise UserError(
            f"--out {folder} is not empty and does not contain a run ({others[0]}). Choose a new "
            "or empty folder, or the folder of a run."
        )


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Inside this context, no other process can use the folder."""
    make_folder(folder)
    try:
        lock = FileLock(folder / ".lock").acquire(timeout=0)
    except Timeout:
        raise UserError(
            f"{folder} is in use by another aggregator. Wait until the other aggregator stops, "
            "or choose another --out."
        ) from None
    except OSError as error:
        raise write_error(folder, error) from error
    with lock:
        yield


def read_summary(folder: Path, peak_rss_mb: float, led: bool = True) -> dict[str, Any]:
    """Returns the summary of the run in this folder.

    led: whether this process led the run. If it did, an unfinished run is "stopped". Otherwise,
    another process may still work on it.
    """
    try:
        with open_ledger(folder) as ledger:
            summary = summarise(ledger)
    except NoRun:  # stopped while another aggregator led
        summary = empty_summary()
    summary |= {"peak_rss_mb": peak_rss_mb, "folder": str(folder)}
    if led and summary["status"] == "running":
        summary |= {"status": "stopped", "lapse": None}
    return summary


def save_summary(
    folder: Path, summary: dict[str, Any], wall_s: float, train_fraction: float
) -> dict[str, Any]:
    """Store and return a simulation's summary with its real times, which the ledger lacks."""
    summary = summary | {
        "wall_s": round(wall_s, 3),
        "updates_per_s": round(summary["updates_counted"] / wall_s, 3),
        "train_fraction": round(train_fraction, 4),
    }
    (folder / SUMMARY).write_text(json.dumps(summary, indent=1) + "\n")
    return summary
