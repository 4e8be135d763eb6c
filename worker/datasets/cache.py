"""The cache has a folder of ``.npy`` files for each complete data set."""

import json
import logging
import os
import shutil
import tempfile
from pathlib import Path

import numpy as np
from filelock import FileLock

from fluffle.base.durable_files import sync
from fluffle.schemas import UserError
from fluffle.worker.datasets.recipe import (
    FIELDS,
    OWNERS,
    Arrays,
    Dataset,
    Progress,
    Recipe,
    Unavailable,
    sha256,
)

_log = logging.getLogger(__name__)

#: If the recipe has no digests of the arrays, this file in the data set's folder contains them.
_WRITTEN = "sha256.json"


def home_folder() -> Path:
    """Returns the home folder or, if the user has none (as in containers), a temporary folder."""
    home = os.path.expanduser("~")
    return Path(home) if home != "~" else Path(tempfile.gettempdir(), f"fluffle-{os.getuid()}")


def cache_folder() -> Path:
    """Returns the folder that ``FLUFFLE_DATA`` names, or else ``fluffle`` in the user's caches."""
    if chosen := os.environ.get("FLUFFLE_DATA"):
        return Path(chosen).expanduser()
    caches = os.environ.get("XDG_CACHE_HOME") or home_folder() / ".cache"
    return Path(caches) / "fluffle"


def state_folder() -> Path:
    """Returns the default folder for states: ``fluffle`` in the user's state folder."""
    states = os.environ.get("XDG_STATE_HOME") or home_folder() / ".local" / "state"
    return Path(states) / "fluffle"


def is_complete(recipe: Recipe, folder: Path) -> bool:
    """Returns whether the folder contains exactly this data set, with all files complete."""
    try:
        for field, (shape, digest, dtype) in recipe.arrays.items():
            array = np.load(folder / f"{field}.npy", mmap_mode="r")
            digest = digest or json.loads((folder / _WRITTEN).read_text())[field]
            if array.dtype != dtype or array.shape != shape or sha256(array) != digest:
                return False
    except OSError, ValueError, EOFError, LookupError, TypeError:
        return False
    return True


def open_dataset(folder: Path) -> Dataset:
    """Returns the data set's arrays. Their values are read from disk only when they are used."""
    fields = [*FIELDS, *(f for f in OWNERS if (folder / f"{f}.npy").exists())]
    arrays = {f: np.asarray(np.load(folder / f"{f}.npy", mmap_mode="r")) for f in fields}
    return Dataset(**arrays)


def ensure_cached(recipe: Recipe, progress: Progress) -> Path:
    """Returns the folder that contains the data set. If this folder is missing, the data set is
    fetched from the first source that works.

    If two processes call this function at the same time, the first process fetches the data, and
    the second process waits.
    """
    root = cache_folder()
    target = root / recipe.name
    if is_complete(recipe, target):
        return target
    try:
        root.mkdir(parents=True, exist_ok=True)
        with FileLock(root / f"{recipe.name}.lock"):
            if not is_complete(recipe, target):
                _replace(recipe, target, progress)
    except OSError as error:
        raise UserError(
            f"cannot store the data in {root} ({error.strerror or error}). Free some space there, "
            "or set FLUFFLE_DATA to a writable folder."
        ) from None
    return target


def _replace(recipe: Recipe, target: Path, progress: Progress) -> None:
    # Killed processes have left these folders. This process has the lock, so no other uses them.
    for stale in target.parent.glob(f".{recipe.name}-*"):
        shutil.rmtree(stale, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=f".{recipe.name}-", dir=target.parent) as scratch:
        ready = Path(scratch) / "ready"
        ready.mkdir()
        arrays = _first_good(recipe, Path(scratch), target, progress)
        if any(expected.sha256 is None for expected in recipe.arrays.values()):
            digests = {field: sha256(array) for field, array in arrays.items()}
            (ready / _WRITTEN).write_text(json.dumps(digests))
        for field, array in arrays.items():
            with (ready / f"{field}.npy").open("wb") as file:
                np.save(file, array)
                file.flush()
                sync(file.fileno())
        if target.exists():
            target.rename(Path(scratch) / "broken")
        ready.rename(target)


def _first_good(recipe: Recipe, scratch: Path, target: Path, progress: Progress) -> Arrays:
    # If one source works, the user does not need to know which others have failed.
    def fetching(step: str, done: int, total: int | None) -> None:
        if not done:
            _log.debug("%s: %s", recipe.name, step)
        progress(f"fetching the data set {recipe.name}", done, total)

    failures = []
    for number, source in enumerate(recipe.sources):
        folder = scratch / str(number)
        folder.mkdir()
        fetching(source.name, 0, None)
        try:
            arrays = source.read(folder, fetching)
            recipe.check(source.name, arrays)
            return arrays
        except Unavailable as error:
            failures.append(f"{source.name}: {error}")
        except UserError as error:
            if isinstance(error.__cause__, ImportError) and len(recipe.sources) == 1:
                raise  # the error names the extra, and a connection or a file would not help
            failures.append(str(error))
        _log.debug(failures[-1])
    raise UserError(
        f"No source has {recipe.name} ({'; '.join(failures)}). Connect this machine to one of "
        f"them, or name a file that you have (fluffle data fetch {recipe.name} --from PATH), or "
        f"copy {target} from another machine."
    )
