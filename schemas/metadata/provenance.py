"""What a run is made of besides its settings: the user's code, and a description of the data.

These types are stored in a run's folder, and never sent. They contain no examples.
"""

import math
from collections.abc import Sequence
from typing import Any

from pydantic import BaseModel

from fluffle.schemas.metadata.surroundings import Draw, Surroundings
from fluffle.schemas.metadata.table_encoding import ColumnSummary, Encoding, TableFormat

#: The releases that stored no description of the data, and whose readers had other defaults.
FIRST_RELEASE = "0.1.0"
SECOND_RELEASE = "0.2.0"
#: With the rules 1, of releases up to 0.5.0, a second split by groups reuses the lots of the first,
#: and a stratified split does not even out the clients' shares. With the rules 2, of 0.6.0, the
#: validation share may divide the copies of an example, and data sets may disagree on classes.
#: With the rules 3, up to 0.10.0, the validation share ignores the times.
SPLIT_RULES = 4
#: The largest number of names in a message.
_MAX_NAMES = 12


class ExampleFacts(BaseModel, frozen=True):
    """Describes the examples that a reader or a method of the task has returned."""

    count: int
    #: The dtype and shape of one example's inputs, such as ``uint8[28, 28]``. For several inputs, a
    #: dict or list of such texts.
    inputs: Any
    #: The names of the columns and of the classes, in order. Empty if they are not known.
    columns: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    #: The number of clients that the data define, and the names of the first ones.
    client_count: int = 0
    clients: tuple[str, ...] = ()
    #: How the inputs are scaled: their units, and their rounded range, such as ``0 to 260``.
    units: tuple[str, ...] = ()
    range: str = ""
    #: A hash of the inputs, the targets and the owners.
    fingerprint: str
    #: How the columns of a table have become these inputs, if a reader has encoded them.
    encoding: Encoding | None = None
    #: Whether the inputs are a table's columns that the task has not changed.
    are_as_read: bool = False
    format: TableFormat | None = None
    #: For the training examples of a table: its columns of numbers, to compare new rows with.
    summaries: dict[str, ColumnSummary] = {}

    @property
    def table_encoding(self) -> Encoding | None:
        """How a new table becomes such inputs, also if it has only numbers; None if not known."""
        if self.encoding is None and not self.are_as_read:
            return None
        encoding = self.encoding or Encoding.plain(self.columns).with_classes(self.classes)
        return encoding.with_format(self.format)

    @property
    def features(self) -> tuple[str, ...]:
        """The names of the table's columns from which the inputs were made."""
        return self.columns if self.encoding is None else self.encoding.features

    def change_to(self, now: ExampleFacts) -> str | None:
        """Returns the most important difference as a part of a sentence; None if there is none."""
        for what in ("columns", "classes", "clients", "units"):
            before = getattr(self, what)
            after = getattr(now, what)
            if before and after and before != after:
                return _change_of_names(what, before, after)
        if self.fingerprint == now.fingerprint:
            return None
        if self.count != now.count:
            return f"has {now.count:,} examples instead of {self.count:,}"
        if self.inputs != now.inputs:
            return f"has inputs of type {now.inputs} instead of {self.inputs}"
        if self.range != now.range:
            return f"has inputs from {now.range} instead of {self.range}"
        return "has other values, or another order of examples"


class DataDescription(BaseModel, frozen=True):
    """Describes the data of a run. It is empty for a task that comes with Fluffle."""

    #: The earlier release whose rules the readers follow in this run. None: today's rules.
    read_as: str | None = None
    #: The ``SPLIT_RULES`` with which the run began. None: today's, for a run that is not stored.
    split_rules: int | None = None
    #: What readers such as ``read_csv`` have returned, by file and target: ``visits.csv (pain)``.
    files: dict[str, ExampleFacts] = {}
    #: What the task has returned, by method: ``dataset()``, ``validation()`` and ``test()``.
    parts: dict[str, ExampleFacts] = {}
    #: The hash of a language task's pretrained model, if it is known.
    base: str | None = None
    #: Whether the task changes the inputs before the model gets them. None: not known.
    has_preprocess: bool | None = None

    @property
    def of_model(self) -> ExampleFacts | None:
        """The examples that show what the model's inputs and outputs mean, if any are known."""
        return next(iter(self.parts.values()), None)

    def change_to(self, now: DataDescription) -> str | None:
        """Returns the first difference as a sentence without a full stop; None if there is none."""
        after = now.files | now.parts
        for name, before in (self.files | self.parts).items():
            if name in after and (change := before.change_to(after[name])):
                return f"{name} {change}"
        if self.base and now.base and self.base != now.base:
            return f"the pretrained model has sha256={now.base!r} instead of {self.base!r}"
        return None


class TaskFingerprint(BaseModel, frozen=True):
    """What a task does on one batch, with fixed weights and random numbers."""

    #: The framework and the device. Others draw other random numbers.
    made_with: str
    #: The number of the model's values.
    weights: int
    loss: float
    #: By which share the loss may differ on another processor.
    tolerance: float
    #: A checksum of the first weights. None if they may be random.
    first_weights: float | None = None

    def change_to(self, now: TaskFingerprint) -> str | None:
        """Returns the difference as a part of a sentence; None if none is known."""
        if self.weights != now.weights:
            return f"its model has {now.weights:,} values instead of {self.weights:,}"
        is_close = math.isclose(self.loss, now.loss, rel_tol=self.tolerance, abs_tol=1e-6)
        if self.made_with != now.made_with:
            return None
        if not is_close:
            return f"its loss on a trial batch is {now.loss:.6g} instead of {self.loss:.6g}"
        if self.first_weights is None or now.first_weights is None:
            return None
        are_same = math.isclose(self.first_weights, now.first_weights, rel_tol=1e-5, abs_tol=1e-6)
        return None if are_same else "its model has other first weights"


class ProvenanceStage(BaseModel, frozen=True):
    """The code and the data with which a run has made its versions. A run gets a further stage if
    the user accepts a change.
    """

    #: The run's newest version when this stage began.
    since_version: int = 0
    #: The folder in which the user's files were.
    code_folder: str = ""
    #: The SHA-256 hash of each file, and one hash of all files. ``code_sha256`` is None for an
    #: earlier release, which did not store all files.
    code: dict[str, str] = {}
    code_sha256: str | None = None
    #: As ``Surroundings.stored``. Up to 0.9.0, it has only the constants and functions of a script.
    surroundings: dict[str, str] = {}
    draws: dict[str, Draw] = {}
    data: DataDescription = DataDescription()
    #: None if the release or the engine has made no trial.
    trial: TaskFingerprint | None = None
    #: Whether the run began with TensorFlow's kernels of oneDNN. None: Fluffle has not chosen, as
    #: in releases up to 0.3.0.
    onednn: bool | None = None

    def other_task(self, trial: TaskFingerprint | None, now: Surroundings | None) -> str | None:
        """Returns a difference that the text of the code does not show, as a part of a sentence."""
        if name := now and now.change_from(self.surroundings, self.draws):
            return f"{name} differs"
        return self.trial.change_to(trial) if self.trial and trial else None


def _change_of_names(what: str, before: Sequence[str], after: Sequence[str]) -> str:
    old_names = set(before)
    new_names = set(after)
    if added := [name for name in after if name not in old_names]:
        return f"has new {what} ({_format_names(added)})"
    if missing := [name for name in before if name not in new_names]:
        return f"lacks the {what} {_format_names(missing)}"
    return f"has its {what} in the order {_format_names(after)} instead of {_format_names(before)}"


def _format_names(names: Sequence[str]) -> str:
    return ", ".join(names[:_MAX_NAMES]) + (", …" if len(names) > _MAX_NAMES else "")
