"""Writes the checkpoint of a simulation, and returns a run folder to it.

    .checkpoint/7/state.zip      the ``checkpoint_state``, and the list of clients' states
    .checkpoint/7/states/        hard links to clients' large states (``checkpoint_client_states``)
    .checkpoint/7/ledger.sqlite  a copy of the ledger, with its hash
    .checkpoint/7/weights/       hard links to the files in ``weights/``, which the run may delete

Kept updates and ``events.jsonl`` only grow, so a checkpoint stores their sizes. A checkpoint is
written as ``.checkpoint/new``, synced and renamed. Only then is the previous checkpoint deleted.
"""

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from zipfile import ZIP_STORED, BadZipFile, ZipFile

from pydantic import BaseModel

from fluffle.aggregator.ledger.checksum import change_since_seal, is_sealed
from fluffle.aggregator.ledger.copy_ledger import copy_ledger, restore_ledger
from fluffle.aggregator.ledger.reader import LEDGER, SIDE_FILES
from fluffle.aggregator.ledger.summary import SUMMARY
from fluffle.aggregator.ledger.update_archive import UPDATES
from fluffle.aggregator.ledger.weights_store import SUFFIX, WEIGHTS, WeightsStore
from fluffle.base.durable_files import replace_file, sync_file, sync_folder
from fluffle.base.hard_links import link_or_copy
from fluffle.base.private_folders import PRIVATE
from fluffle.helper.ledger import LEDGER as HELPER_LEDGER
from fluffle.helper.service import FOLDER as HELPER
from fluffle.schemas import DecodeError, Experiment, Tensors, UserError, format_versions
from fluffle.schemas.weights.client_states import STATES
from fluffle.simulation.checkpoint_client_states import check_states, load_states, save_states
from fluffle.simulation.checkpoint_format import read_value, write_value
from fluffle.simulation.checkpoint_state import RECORDS, is_known_layout, layout
from fluffle.simulation.events import EVENTS
from fluffle.worker.services.client_state_store import ClientStates

CHECKPOINT = ".checkpoint"
_NEW = "new"
_STATE = "state.zip"
_ABOUT = "about.json"
_OTHER_RELEASE = "another release of Fluffle wrote its checkpoint"
#: What reading a damaged archive can raise. RuntimeError: a flag says that an entry is encrypted.
_DAMAGE = (BadZipFile, DecodeError, EOFError, KeyError, OSError, RuntimeError, ValueError)


class UnusableCheckpoint(Exception):
    """A run cannot continue from its checkpoint. The text is the reason."""


class CheckpointMetadata(BaseModel):
    """Which run a checkpoint belongs to, and how far this run had come."""

    run_id: str
    #: The experiment, as the ledger stores it.
    experiment: str
    version: int
    virtual_s: float
    #: The real time that the run had taken, in all its starts.
    wall_s: float
    #: An attribute in which a user's class keeps state (``unsaved_state``).
    own_state: str | None = None
    #: Whether a version has waited for a large client (``straggler_wait``).
    has_waited: bool = False


class Checkpoint:
    """The checkpoint in a run folder."""

    def __init__(self, folder: Path) -> None:
        """Check all files of the folder's checkpoint. Raises: Unusable."""
        places = _places(folder)
        if not places:
            raise UnusableCheckpoint("it has no checkpoint")
        self._folder = folder
        self._place = places[-1]
        try:
            self._read_about()
            self._check_files()
        except _DAMAGE as error:
            raise UnusableCheckpoint("its checkpoint is damaged") from error

    def replace_ledger(self) -> None:
        """Replace a ledger that SQLite cannot open. Raises: OSError."""
        for name in SIDE_FILES:
            (self._folder / name).unlink(missing_ok=True)
        replace_file(self._folder / LEDGER, (self._place / LEDGER).read_bytes())

    def roll_back(self) -> None:
        """Make the run folder what it was at the checkpoint. If this is interrupted, it can be
        repeated. Raises: OSError, UserError.
        """
        folder = self._folder
        restore_ledger(self._place, folder)
        (folder / SUMMARY).unlink(missing_ok=True)
        shutil.rmtree(folder / WEIGHTS, ignore_errors=True)
        _link_weights(self._place, folder)
        for name, path in _growing(folder).items():
            if name in self._sizes:
                os.truncate(path, self._sizes[name])
            else:
                path.unlink()
        for states in (folder / STATES).glob("*"):
            if states.name == self.about.run_id:
                shutil.rmtree(states)
        # The run's own helper would refuse to unmask the same updates again.
        for path in (folder / HELPER).glob(f"{HELPER_LEDGER}*"):
            path.unlink()

    def load(self, states: ClientStates, constants: Sequence[Any], cached: Tensors) -> Any:
        """Put the clients' states into ``states``, and return the value that ``save`` has
        stored."""
        try:
            with ZipFile(self._place / _STATE) as archive:
                load_states(states, self.about.run_id, archive, self._place)
                return read_value(archive, RECORDS, constants, cached, self._folder)
        except _DAMAGE as error:
            place = self._folder / CHECKPOINT
            raise UserError(
                f"The checkpoint in {place} cannot be read. To begin the simulation again, delete "
                "this folder."
            ) from error

    def _read_about(self) -> None:
        with ZipFile(self._place / _STATE) as archive:
            # A compressed entry could need any amount of memory.
            if any(entry.compress_type != ZIP_STORED for entry in archive.infolist()):
                raise ValueError("an entry is compressed")
            # If a flipped bit gives an entry a comment, the comment swallows the next entries.
            if any(entry.comment for entry in archive.infolist()):
                raise ValueError("an entry has a comment")
            entries = [name for name in archive.namelist() if name != _ABOUT]
            if archive.testzip() is not None:
                raise ValueError("an entry has changed")
            document = json.loads(archive.read(_ABOUT))
        if not isinstance(document, dict):
            raise ValueError(f"{_ABOUT} has no keys")
        if document.get("format") not in range(1, format_versions.CHECKPOINT + 1):
            raise UnusableCheckpoint(_OTHER_RELEASE)
        stored = _Document.model_validate(document)
        if not is_known_layout(stored.layout):
            raise UnusableCheckpoint(_OTHER_RELEASE)
        if stored.entries not in (None, entries):
            raise ValueError("an entry is missing")
        self.about = stored.about
        self.experiment = Experiment.stored(stored.about.experiment)
        self._sizes = stored.sizes
        self._weights = stored.weights
        self._entries = entries

    def _check_files(self) -> None:
        ledger = self._place / LEDGER
        store = WeightsStore(self._place)
        names = [path.name for path in _weights(self._place)]
        sizes = {name: path.stat().st_size for name, path in _growing(self._folder).items()}
        if not is_sealed(ledger) or change_since_seal(ledger):
            raise ValueError("the ledger has changed")
        if names != self._weights or not all(map(store.intact, names)):
            raise ValueError("the weights have changed")
        if any(not 0 <= size <= sizes.get(name, -1) for name, size in self._sizes.items()):
            raise ValueError("a file is shorter than it was")
        check_states(self._entries, self._place)


class _Document(BaseModel):
    """The contents of ``about.json``."""

    format: int
    layout: dict[str, list[str]]
    about: CheckpointMetadata
    #: The sizes of the files that grow, by their paths in the run folder.
    sizes: dict[str, int]
    #: The names of the weights files.
    weights: list[str]
    #: The other entries of the archive, whose directory has no checksum. 0.3.0 did not list them.
    entries: list[str] | None = None


def save(
    folder: Path,
    about: CheckpointMetadata,
    value: Any,
    states: ClientStates,
    constants: Sequence[Any],
    cached: Tensors,
) -> None:
    """Replace the checkpoint in a run folder. Raises: OSError, UserError, NotPlain.

    value, constants: as for ``write_value``. cached: arrays that the weights files already have.
    """
    previous = next(reversed(_places(folder)), None)
    with _replacing(folder) as new:
        copy_ledger(folder, new, shown=new)
        _link_weights(folder, new)
        growing = _growing(folder)
        document = _Document(
            format=format_versions.CHECKPOINT,
            layout=layout(),
            about=about,
            sizes={name: path.stat().st_size for name, path in growing.items()},
            weights=[path.name for path in _weights(new)],
        )
        (new / _STATE).touch(0o600)  # states and updates reveal something about the data
        with ZipFile(new / _STATE, "w") as archive:
            write_value(archive, value, RECORDS, constants, cached)
            save_states(states, about.run_id, archive, new, previous)
            document.entries = archive.namelist()
            archive.writestr(_ABOUT, document.model_dump_json())
        for path in (new / _STATE, *_weights(new), *growing.values()):
            sync_file(path)
        sync_folder(new / WEIGHTS)


@contextmanager
def _replacing(folder: Path) -> Iterator[Path]:
    """Yields an empty folder, which becomes the checkpoint unless there is an error."""
    new = folder / CHECKPOINT / _NEW
    shutil.rmtree(new, ignore_errors=True)
    new.parent.mkdir(PRIVATE, exist_ok=True)
    new.mkdir()
    earlier = _places(folder)
    number = int(earlier[-1].name) + 1 if earlier else 1
    try:
        yield new
        sync_folder(new)
        new.rename(new.with_name(str(number)))
    finally:
        shutil.rmtree(new, ignore_errors=True)
    sync_folder(new.parent)
    for place in earlier:
        shutil.rmtree(place, ignore_errors=True)


def _places(folder: Path) -> list[Path]:
    """Returns the folders of a run's checkpoints, the newest last."""
    found = [path for path in (folder / CHECKPOINT).glob("*") if path.name.isdecimal()]
    return sorted(found, key=lambda path: int(path.name))


def _growing(folder: Path) -> dict[str, Path]:
    paths = [*folder.glob(EVENTS), *(folder / UPDATES).glob("updates-*")]
    return {path.relative_to(folder).as_posix(): path for path in paths}


def _weights(folder: Path) -> list[Path]:
    return sorted((folder / WEIGHTS).glob(f"*{SUFFIX}"))


def _link_weights(folder: Path, to: Path) -> None:
    """Give the folder ``to`` the same weights files. Such a file never changes."""
    (to / WEIGHTS).mkdir(PRIVATE, exist_ok=True)
    for path in _weights(folder):
        target = to / WEIGHTS / path.name
        target.unlink(missing_ok=True)
        link_or_copy(path, target)
