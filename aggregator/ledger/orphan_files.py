"""Finds leftovers: files in a run folder that are unknown to the folder's ledger. This module never
deletes files.

A ledger lacks its newest versions if it was copied without its ``-wal`` file. Versions are also
missing if the ledger comes from an older copy than the other files. If a run continued without its
newest versions, it would silently replace them.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from fluffle.aggregator.ledger.update_archive import UPDATES
from fluffle.aggregator.ledger.weights_store import WEIGHTS
from fluffle.schemas import UserError

#: A simulation that starts again moves its stopped run into a subfolder of this folder.
RECORDED = ".recorded"
_MODEL = re.compile(r"^model-v(\d+)-e(\d+)-[0-9a-f]+\.msgpack$")
_DO = (
    "nothing was changed. Restore ledger.sqlite together with its ledger.sqlite-wal and the "
    "other files of the same copy, or choose another --out"
)


def refuse_without_run(folder: Path) -> None:
    """If a folder's ledger has no run, check that the folder has no files of a run."""
    models = (path for path, _, _ in _models(folder))
    left = next(iter([*models, *(folder / UPDATES).glob("updates-e*")]), None)
    if left is not None:
        raise UserError(
            f"{folder} has files of a run ({left.relative_to(folder)}), but its ledger has no "
            f"run: {_DO}"
        )


def refuse_newer(folder: Path, version: int, epoch: int) -> None:
    """Check that the folder has no weights of versions that are newer than the ledger.

    Weights of the next version are allowed: an aggregator writes the weights before it records the
    version, and may have crashed in between.
    """
    for _, its_version, its_epoch in _models(folder):
        if its_version > version + 1 or its_epoch > epoch:
            raise UserError(
                f"the ledger in {folder} is older than the weights there. The ledger ends with "
                f"version {version} and the leader's epoch {epoch}, but there are weights of "
                f"version {its_version} and epoch {its_epoch}: {_DO}"
            )


def newest_model(folder: Path) -> int:
    """Returns the newest version that has a weights file; -1 if there is none."""
    return max((version for _, version, _ in _models(folder)), default=-1)


def newer_models(folder: Path, version: int, epoch: int) -> list[Path]:
    """Returns the weights files that are newer than the ledger's last version and epoch."""
    return [path for path, v, e in _models(folder) if v > version or e > epoch]


def _models(folder: Path) -> Iterator[tuple[Path, int, int]]:
    """Yields each weights file with its version and epoch."""
    for path in sorted((folder / WEIGHTS).glob("model-v*")):
        if found := _MODEL.match(path.name):
            yield path, int(found[1]), int(found[2])
