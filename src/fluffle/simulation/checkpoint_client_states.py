"""Stores the clients' states in a checkpoint, and loads them again.

The checkpoint's archive has an entry for each state, each client's oldest first. So their order
does not depend on the times of files, which a copy of the run folder may lose::

    clients/7                             the state itself, if it is small or was in memory
    states/CLIENT-NAME-AFTER-CRC.msgpack  an empty entry. The state is this file beside the archive

Such a file is a hard link to the file of the previous checkpoint or of the run, or else a copy.
"""

import re
import zlib
from collections.abc import Iterable
from pathlib import Path
from zipfile import ZipFile

from fluffle.base.durable_files import sync_file, sync_folder
from fluffle.base.hard_links import link, link_or_copy
from fluffle.base.sizes import MIB
from fluffle.schemas.codec import iter_pack, unpack
from fluffle.worker.services.client_state_store import ClientStates

_IN_ARCHIVE = "clients/"
_FILES = "states/"
_FILE = re.compile(_FILES + r"(\w+)-(\w+)-(\w*)-([0-9a-f]{8})\.msgpack")
#: Each file must be synced, which takes longer than to copy a state below this size.
_OWN_FILE_BYTES = MIB // 4


def save_states(
    states: ClientStates, run_id: str, archive: ZipFile, place: Path, previous: Path | None
) -> None:
    """Store all states of a run, and sync their files. Raises: OSError, UserError.

    place: the folder of the archive. previous: the folder of the previous checkpoint.
    """
    (place / _FILES).mkdir(0o700)  # states reveal something about the data
    found = (previous / _FILES).glob("*") if previous else ()
    earlier = {path.name.rpartition("-")[0]: path for path in found}
    kept = [
        (client, name, after)
        for client in states.clients(run_id)
        for name, after in states.names(run_id, client).items()
    ]
    for number, (client, name, after) in enumerate(kept):
        file = states.file(run_id, client, name)
        if file is not None and file.stat().st_size >= _OWN_FILE_BYTES:
            stem = f"{client}-{name}-{after}"
            archive.writestr(_share(file, stem, place, earlier.get(stem)), b"")
        elif (tensors := states.load(run_id, client, name)) is not None:
            with archive.open(f"{_IN_ARCHIVE}{number}", "w", force_zip64=True) as entry:
                entry.writelines(
                    iter_pack({"client": client, "name": name, "after": after}, tensors)
                )
    sync_folder(place / _FILES)


def check_states(entries: Iterable[str], place: Path) -> None:
    """Check the files that these entries of an archive name. Raises: OSError, ValueError."""
    for entry in entries:
        if entry.startswith(_FILES) and _parts(entry)[-1] != _checksum(place / entry):
            raise ValueError("a client's state has changed")


def load_states(states: ClientStates, run_id: str, archive: ZipFile, place: Path) -> None:
    """Put the stored states into ``states``. Raises: what reading a damaged archive raises, and
    UserError.
    """
    for entry in archive.namelist():
        if entry.startswith(_FILES):
            client, name, after, _ = _parts(entry)
            states.put_file(run_id, client, name, place / entry, after)
        elif entry.startswith(_IN_ARCHIVE):
            head, tensors = unpack(archive.read(entry))
            client, name, after = (str(head[key]) for key in ("client", "name", "after"))
            if not (client + name + after).isalnum():  # they become names of files
                raise ValueError("a client's state has an invalid name")
            states.put(run_id, client, name, tensors or {}, after)


def _share(file: Path, stem: str, place: Path, earlier: Path | None) -> str:
    """Give a checkpoint this state's file. Returns its entry.

    earlier: the previous checkpoint's file of the state with this name. Its bytes may differ if a
    turn was trained again, for example on a GPU.
    """
    is_same = earlier is not None and earlier.samefile(file)
    name = earlier.name if earlier and is_same else f"{stem}-{_checksum(file)}.msgpack"
    target = place / _FILES / name
    if not (earlier and earlier.name == name and link(earlier, target)):
        link_or_copy(file, target)
        sync_file(target)
    return _FILES + name


def _parts(entry: str) -> tuple[str, ...]:
    match = _FILE.fullmatch(entry)
    if match is None:
        raise ValueError("a client's state has an invalid name")
    return match.groups()


def _checksum(path: Path) -> str:
    """Returns the checksum that the archive has for its own entries. A hash would take longer."""
    crc = 0
    with path.open("rb") as file:
        while block := file.read(MIB):
            crc = zlib.crc32(block, crc)
    return f"{crc:08x}"
