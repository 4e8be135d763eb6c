"""The files beside a model's file.

``model.names.json`` has the names of the columns and classes, with ``task.threshold``.
``model.encoding.json`` has the encoding of a table.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from fluffle.base.input_files import note_output
from fluffle.base.output_files import check_own_file
from fluffle.schemas import Experiment
from fluffle.schemas.metadata.provenance import ExampleFacts
from fluffle.schemas.metadata.table_encoding import ENCODING_SUFFIX, Encoding

if TYPE_CHECKING:
    from fluffle.worker.tasks.task import Task

_NAMES_SUFFIX = ".names.json"
_LISTS = {"columns", "classes", "units"}

#: The content of each file, by its ending.
SideFiles = dict[str, bytes]


def names_file(
    experiment: Experiment, facts: ExampleFacts | None, task: Task | None = None
) -> SideFiles:
    """Returns no file if nothing is known. task: its own names are used if there are no facts."""
    from fluffle.worker.data.declared_classes import names_of

    if facts is not None:
        names = facts.model_dump(include=_LISTS)
    else:
        names = {key: names_of(getattr(task, key, None)) or () for key in ("columns", "classes")}
        names["units"] = ()
    if threshold := experiment.task.threshold:
        names["threshold"] = threshold
    text = json.dumps(names, indent=1, ensure_ascii=False) + "\n"
    return {_NAMES_SUFFIX: text.encode(errors="replace")} if any(names.values()) else {}


def encoding_file(encoding: Encoding | None) -> SideFiles:
    """Returns no file if the model's inputs are not from a table."""
    return {} if encoding is None else {ENCODING_SUFFIX: encoding.as_json().encode()}


def write_beside(model: Path, files: SideFiles) -> None:
    """Write the files into a run's own folder. Raises: OSError."""
    for suffix, content in files.items():
        model.with_suffix(suffix).write_bytes(content)


@contextmanager
def with_side_files(model: Path, files: SideFiles, inputs: Iterable[Path]) -> Iterator[None]:
    """The caller writes the model inside this context. Raises: UserError before that, if one of
    the files would replace an input or a file of the user.
    """
    inputs = [*inputs]
    for suffix, content in files.items():
        path = model.with_suffix(suffix)
        if not (path.is_file() and path.read_bytes() == content):
            is_own = _has_names if suffix == _NAMES_SUFFIX else Encoding.model_validate_json
            check_own_file(path, is_own, inputs)
        note_output(path)
    yield
    write_beside(model, files)


def _has_names(content: bytes) -> bool:
    names = json.loads(content)
    return isinstance(names, dict) and names.keys() - {"threshold"} == _LISTS
