"""Backup of a run folder, even while its aggregator works. The copy is a complete run.

First, SQLite copies the ledger in a consistent state; then the other files are copied. If the
aggregator deletes weights meanwhile, the checks find that the copy is incomplete, and the copy is
made again. Weights of versions that the copied ledger does not contain are left out. If the checks
find a problem and the run did not change during the copy, the problem is in the run itself.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from fluffle.aggregator.ledger.checksum import SEAL
from fluffle.aggregator.ledger.copy_ledger import copy_ledger
from fluffle.aggregator.ledger.disk import write_error
from fluffle.aggregator.ledger.orphan_files import newer_models
from fluffle.aggregator.ledger.reader import LEDGER, SIDE_FILES
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.verify import damage
from fluffle.base.private_folders import PRIVATE
from fluffle.schemas import UserError
from fluffle.schemas.wire.run_status import LIVE

#: How many times to try to copy an active run.
TRIES = 5
#: Names that are not copied as files. The ledger is copied by SQLite. The other files are useless
#: in a copy: a private RabbitMQ node's data, locks, logs, exports, and SQLite's
#: side files.
_LEFT_OUT = ("rabbitmq", "logs", ".lock", "current", ".current", LIVE, LEDGER, *SIDE_FILES, SEAL)


def back_up(folder: Path, to: Path, between: Callable[[], None] = lambda: None) -> int:
    """Copy the run in ``folder`` to the new folder ``to``. Returns the last version in the copy.

    between: called after the copy of the ledger, and before the copy of the other files. Raises:
    UserError if there is no run, if ``to`` exists, or if the run changes too fast or is damaged.
    """
    if os.path.lexists(to):
        raise UserError(f"{to} already exists. Choose a new folder.")
    _ledger_position(folder)  # fail now if there is no run
    part = to.with_name(f".{to.name}.unfinished-backup")
    try:
        for _ in range(TRIES):
            shutil.rmtree(part, ignore_errors=True)
            part.mkdir(PRIVATE, parents=True)
            copy_ledger(folder, part, shown=to)
            between()
            _copy_files(folder, part)
            version, problems = _checked(part)
            if not problems:
                part.rename(to)
                return version
            if _ledger_position(folder) == _ledger_position(part):
                raise UserError(
                    f"The run in {folder} was not copied, because fluffle verify finds damage "
                    f"({problems[0]}). To keep a copy of the damaged run, copy the folder "
                    "yourself."
                )
    except OSError as error:
        raise write_error(to, error) from error
    finally:
        shutil.rmtree(part, ignore_errors=True)
    raise UserError(
        f"The run in {folder} makes versions faster than they can be copied. Increase "
        "aggregation.keep_versions, or stop the aggregator during the copy."
    )


def _copy_files(folder: Path, to: Path) -> None:
    for path in sorted(folder.rglob("*")):
        inside = path.relative_to(folder)
        if inside.parts[0] in _LEFT_OUT or not path.is_file() or path.suffix == ".tmp":
            continue
        (to / inside).parent.mkdir(parents=True, exist_ok=True)
        try:
            shutil.copy2(path, to / inside)
        except FileNotFoundError:
            continue  # deleted meanwhile; the checks find out whether it is needed


def _ledger_position(folder: Path) -> tuple[int, int]:
    """Returns the last version in a ledger, and how many updates the ledger has."""
    with open_ledger(folder) as ledger:
        return ledger.latest_version(), ledger.count("updates")


def _checked(copy: Path) -> tuple[int, list[str]]:
    """Returns the copy's last version, and the problems that the checks find."""
    with open_ledger(copy) as ledger:
        version = ledger.latest_version()
        epoch = int(ledger.meta["epoch"])
        for path in newer_models(copy, version, epoch):
            path.unlink()
        return version, damage(ledger)
