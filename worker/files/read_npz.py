"""Reads ``.npz`` files: one for each client, or one with an array that names the clients."""

import re
import zipfile
import zlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.data.client_data import ClientData, empty_client_warnings
from fluffle.worker.files.array_types import ArrayTypes
from fluffle.worker.files.folder_listing import (
    Patterns,
    check_clients,
    choose_files,
    split_folder_hint,
    visible_entries,
)
from fluffle.worker.files.reading_summary import (
    condense_warnings,
    format_count,
    format_skipped,
    line,
)
from fluffle.worker.files.resumed_arguments import record_readings
from fluffle.worker.files.table_parsing.name_warnings import name_warnings
from fluffle.worker.files.unreadable import Unreadable, uncovered_warnings

#: Usual names of the arrays with inputs and targets, in lower case and without "train" or "test".
_NAMES = {
    "x": ("x", "data", "images", "image", "inputs", "input", "features", "samples", "arr0"),
    "y": ("y", "labels", "label", "targets", "target", "arr1"),
}
_PART = re.compile(r"^(train|test|val)(ing|idation|id)?[_. -]?|[_. -]?(train|test|val)(ing|id)?$")
#: The errors that NumPy raises for a file that is damaged or has another format.
_BROKEN = (OSError, ValueError, TypeError, EOFError, zipfile.BadZipFile, zlib.error)


@record_readings
def read_npz(
    path: str | Path,
    *,
    x: str = "x",
    y: str = "y",
    client: str | None = None,
    files: str | Sequence[str] | None = None,
    example: tuple[ArrayLike, ArrayLike] | None = None,
) -> ClientData:
    """Read examples from NumPy's ``.npz`` files.

    Args:
        path: A file, or a folder with one file for each client.
        x: The name of the array of inputs. If the file has no array "x", Fluffle looks for other
            usual names, such as X, x_train, images or data. If there is exactly one such array,
            Fluffle uses it.
        y: The name of the array of targets. Other usual names are labels and y_train.
        client: The name of the array that names each example's client, if all clients are in one
            file.
        files: Patterns for the files to read in a folder, such as "site-*". The pattern "!all.npz"
            leaves one file out.
        example: A made-up input and target, such as ``(np.zeros((28, 28), "uint8"), 0)``. All
            examples must have these shapes, and get these dtypes. A site with ``[dp_sgd]`` needs
            this argument to read each patient alone, and leaves out what does not fit.

    Returns:
        The examples as ``ClientData``.

    Raises:
        UserError: If a file cannot be read, an array is missing, or the arrays do not fit together.
    """
    path = Path(path)
    doubts: list[str] = []
    types = None if example is None else ArrayTypes.of(example)
    damaged, unfit = Unreadable("file"), Unreadable("example")

    def load(file: Path) -> _Arrays:
        arrays = _load(file, x, y, client)
        if types is None:
            return arrays
        inputs, targets, kept = types.convert(arrays.x, arrays.y, str(file), unfit)
        clients = arrays.clients
        if clients is not None and clients.shape[:1] == kept.shape:  # else ``by_name`` refuses
            clients = clients[kept]
        return arrays._replace(x=inputs, y=targets, clients=clients)

    if path.is_dir():
        if client is not None:
            raise UserError(f"{path} is a folder with one file for each client. Omit client=")
        patterns = Patterns.of(files)
        choice = choose_files(path, visible_entries(path), [[".npz"]], patterns)
        if not patterns.included:
            check_clients(choice.files, split_folder_hint)
        loaded = {}
        for file in choice.files:
            with damaged.left_out():
                loaded[file.stem] = load(file)
        damaged.check_rest(len(loaded))
        first = next(iter(loaded.values()))
        data = _joined(path, loaded)
        if types is None:
            doubts += uncovered_warnings("read_npz of a folder", "Add example=(x, y) to the task")
        doubts += empty_client_warnings([name for name in loaded if not len(loaded[name].y)])
        unused = [f"array {name}" for arrays in loaded.values() for name in arrays.others]
        left_out = [*format_skipped(choice.left_out), *format_skipped([*dict.fromkeys(unused)])]
    else:
        first = load(path)
        if files is not None:
            raise UserError(f"{path} is not a folder. Omit files=")
        if not len(first.y):
            raise UserError(
                f"{path} has no examples: the array {first.name_x!r} has shape {first.x.shape}"
            )
        data = ClientData.by_name(first.x, first.y, first.clients, str(path))
        if client is not None and first.clients is not None:
            doubts += name_warnings(client, first.clients.astype(str), "client")
        left_out = format_skipped(first.others)
    doubts += [*damaged.warnings, *unfit.warnings]
    facts = [
        format_count(len(data.y), "example"),
        f"input {first.name_x} of {_shape(data.x)}",
        f"target {first.name_y} ({_kind(data)})",
    ]
    if data.clients:
        facts.append(f"{format_count(len(data.clients), 'client')} by {client or 'file'}")
    for name, array in ((first.name_x, data.x), (first.name_y, data.y)):
        if array.dtype.kind not in "biufSU":
            doubts.append(f"{name} has dtype {array.dtype}. Convert it to real numbers to train")
    shown = condense_warnings([*doubts, *data.doubts_about_scale()])
    understood = line(path.resolve().name, [*facts, *shown], left_out)
    return replace(data, understood=understood, doubts=shown)


def _joined(folder: Path, loaded: dict[str, _Arrays]) -> ClientData:
    """Joins the arrays of the clients."""
    # A client whose targets are words, and one whose targets are numbers.
    by_kind = {
        arrays.y.dtype.kind in "US": name for name, arrays in loaded.items() if len(arrays.y)
    }
    if len(by_kind) > 1:
        raise UserError(
            f"{folder}: targets are words in {by_kind[True]}.npz, but numbers in "
            f"{by_kind[False]}.npz. Save numbers in both, or choose the clients with files=."
        )
    return ClientData.joined({name: (arrays.x, arrays.y) for name, arrays in loaded.items()})


class _Arrays(NamedTuple):
    """The arrays of one file."""

    name_x: str
    name_y: str
    x: NDArray[Any]
    y: NDArray[Any]
    clients: NDArray[Any] | None
    #: The names of the arrays that are not used.
    others: list[str]


def _load(path: Path, x: str, y: str, client: str | None) -> _Arrays:
    try:
        file = np.load(path)
    except FileNotFoundError:
        raise UserError(f"there is no file or folder {path}") from None
    except _BROKEN as error:
        _refuse(path, error)
    if isinstance(file, np.ndarray):
        raise UserError(
            f"{path} has one array, but inputs and targets are needed. Write both into one file "
            "with np.savez('data.npz', x=x, y=y)."
        )
    with file:
        names = [*file.files]
        name_x = _name_of(x, names, path, "x")
        name_y = _name_of(y, names, path, "y", beside=name_x)
        clients = None if client is None else _array(file, _name_of(client, names, path), path)
        inputs = _array(file, name_x, path)
        targets = _array(file, name_y, path)
        others = [name for name in names if name not in (name_x, name_y, client)]
    _check_lengths(path, name_x, inputs, name_y, targets)
    if clients is not None and clients.dtype.kind == "S":
        clients = np.char.decode(clients, "utf-8", "replace")
    if clients is not None and clients.dtype.kind == "f" and np.isnan(clients).any():
        raise UserError(
            f"{path}: in the array {client}, example {int(np.isnan(clients).argmax())} has the "
            "value 'nan' instead of a client. Write the client's name there, or omit client=."
        )
    return _Arrays(name_x, name_y, inputs, targets, clients, others)


def _name_of(
    wanted: str, names: list[str], path: Path, role: str | None = None, beside: str = ""
) -> str:
    """Returns the name of the array to use. If the file has the array that the user wants, in any
    letter case, returns this array's name. If the file lacks this array, but has another one with a
    usual name for the role, returns that name.

    role: "x" or "y". If the user names no array, ``wanted`` has the same value. None: only
    ``wanted`` is accepted.
    beside: if this function looks for the targets, the name of the array with the inputs. Both
    arrays must be from the same part (train or test).
    """
    same = [name for name in names if name.casefold() == wanted.casefold()]
    if wanted in names or len(same) == 1:
        return wanted if wanted in names else same[0]
    there = f"Its arrays: {', '.join(names) or 'none'}"
    if wanted != role:
        raise UserError(f"{path} has no array {wanted!r}. {there}")
    part = _split(beside)[1]
    usual = [name for name in names if _split(name)[0] in _NAMES[role] and _split(name)[1] == part]
    if len(usual) != 1:
        several_of_them = f"several arrays that can be {role}" if usual else f"no array {role!r}"
        raise UserError(
            f"{path} has {several_of_them}. {there}. Name the arrays to use, such as x='images', "
            "y='labels'."
        )
    return usual[0]


def _split(name: str) -> tuple[str, str]:
    """Returns an array's name in the form of the usual names, and the array's part of the data set:
    "test", "val", or "" for training. For example, ``X_train`` and ``train-x`` become ``x``.
    """
    match = _PART.search(name.lower())
    part = (match[1] or match[3]) if match else ""
    bare = re.sub(r"[_. -]", "", _PART.sub("", name.lower()))
    return bare, "" if part == "train" else part


def _array(file: Any, name: str, path: Path) -> NDArray[Any]:
    try:
        array: NDArray[Any] = file[name]
    except _BROKEN as error:
        if "allow_pickle" not in str(error):  # the name of an array may contain "pickle"
            _refuse(path, error)
        raise UserError(
            f"{path}: the array {name!r} has Python objects, which Fluffle does not read from "
            f"files. Save {name}.astype('float32') for numbers, or {name}.astype(str) for words. "
            f"Pad examples of different lengths to one length."
        ) from None
    return array


def _check_lengths(path: Path, name_x: str, x: NDArray[Any], name_y: str, y: NDArray[Any]) -> None:
    """Check that both arrays have the same number of examples."""
    for name, array in ((name_x, x), (name_y, y)):
        if not array.ndim:
            raise UserError(f"{path}: the array {name!r} is one value, not a list of examples")
    if len(x) != len(y):
        axis = x.shape.index(len(y)) if len(y) in x.shape else 0
        turn = (
            f". The first axis must be the examples: save np.moveaxis({name_x}, {axis}, 0)."
            if axis
            else ""
        )
        raise UserError(f"{path} has {len(x)} examples in {name_x}, but {len(y)} in {name_y}{turn}")


def _refuse(path: Path, error: Exception) -> NoReturn:
    said = printable(str(error), 200)
    if "allow_pickle" in said:  # NumPy says that any unknown format is a pickle
        said = "it was not written by np.savez"
    raise UserError(f"{path} cannot be read as .npz: {said}") from None


def _shape(x: NDArray[Any]) -> str:
    return " × ".join(map(str, x.shape[1:])) or "one number"


def _kind(data: ClientData) -> str:
    if data.y.dtype.kind in "US":
        return "words"
    if data.y.ndim > 1 and data.y[0].size > 1:
        return f"{_shape(data.y)} numbers"
    if data.y.dtype.kind in "iu":
        return f"whole numbers from {data.y.min()} to {data.y.max()}"
    return "a number"
