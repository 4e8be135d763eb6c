"""``language_task``: a ``TorchTask`` from a pretrained model and a file with texts."""

import copy
import hashlib
import importlib.util
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import NDArray

from fluffle.base.command_lines import install_command
from fluffle.base.user_frames import OWN_MODULE
from fluffle.plugins.code_files import GIVEN
from fluffle.plugins.normalised_code import normalise_code
from fluffle.schemas import UserError
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.schemas.other_names import explains_arguments
from fluffle.worker.data.copies import signatures_of_texts
from fluffle.worker.data.described_arrays import named_owners
from fluffle.worker.data.description import Description, Division, with_description
from fluffle.worker.data.partitions import BY_LABEL
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.language.columns import Columns, columns_in
from fluffle.worker.language.corpus import GROUP, Reader, Texts
from fluffle.worker.language.defaults import defaults_for
from fluffle.worker.language.description import arguments_in, text_of
from fluffle.worker.language.earlier import EARLIER_INPUTS, INPUTS, is_earlier_run
from fluffle.worker.language.loss import (
    Perplexity,
    counted_labels,
    inputs_of,
    labels_of,
    loss_and_logits,
)
from fluffle.worker.language.pretrained_model import Base, padding_of, save_pretrained
from fluffle.worker.language.text_files import TextRows, rows_of
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.tasks.torch.data import TorchExamples
from fluffle.worker.tasks.torch.datasets import identities_in
from fluffle.worker.tasks.torch.task import Loading, TorchInternals, TorchTask

#: The tasks of a script that still exist, the newest last, each with its description.
_made: WeakKeyDictionary[type[TorchTask], str] = WeakKeyDictionary()
#: The newest one exists even if the script has given it no name. Others must free their models.
_newest: type[TorchTask] | None = None


@dataclass(frozen=True)
class Request:
    """The arguments of ``language_task``."""

    base: Base
    data: Any
    test: Any
    columns: Columns
    client: str | None
    category: str | None
    classes: tuple[str, ...] | None
    max_length: int | None


class Material:
    """The tokenizer and the texts of a request. Each is read when it is first needed, because an
    organiser has no data.
    """

    def __init__(self, request: Request, place: Path, of_sites: bool = False) -> None:
        """place: the folder in which relative paths begin, or the file with the data."""
        self.request = request
        self.folder = place.parent if place.is_file() else place
        self.data = place if place.is_file() else self._resolve_path(request.data)
        self._of_sites = of_sites
        if request.columns.names:
            _check_labels(request, request.columns, of_sites)

    def _resolve_path(self, data: Any) -> Any:
        return self.folder / data if isinstance(data, str) else data

    @cached_property
    def tokenizer(self) -> Any:
        """The model's tokenizer."""
        return self.request.base.tokenizer_in(self.folder)

    @cached_property
    def max_length(self) -> int:
        """The largest number of tokens in a text."""
        return self.request.base.length(self.folder, self.tokenizer, self.request.max_length)

    @cached_property
    def columns(self) -> Columns:
        """The columns that the request names, or else those with well-known names."""
        return self.request.columns if self.request.columns.names else self._read[0]

    @property
    def classes(self) -> tuple[str, ...]:
        """The classes of a classifier; () for a model that continues texts."""
        if self.request.classes or self._of_sites:
            return self.request.classes or ()
        return self.texts("dataset").data.classes if self.columns.label else ()

    def texts(self, part: str) -> Texts:
        """Returns the examples of "dataset" or "test"."""
        return self._read[1][part]

    def fingerprint(self, part: str) -> str:
        """Returns a hash of a part's tokens, and of each text's class or category and client."""
        texts = self.texts("test" if part == "test" else "dataset")
        data = texts.data
        lengths = [len(one.ids) for one in texts.tokens]
        owners = None if data.owners is None else data.owners.tolist()
        content = repr([texts.sha256, lengths, data.y.tolist(), owners, data.clients])
        return hashlib.sha256(content.encode()).hexdigest()

    def _columns_in(self, rows: TextRows) -> Columns:
        request = self.request
        others = [*filter(None, (request.client, request.category))]
        columns = request.columns if request.columns.names else columns_in(rows, others)
        _check_labels(request, columns, self._of_sites)
        return columns

    def _texts_in(self, rows: TextRows, reader: Reader) -> Texts:
        if reads_by_patient():
            return reader.single_texts(rows, self._columns_in)
        return reader.texts(rows)

    @cached_property
    def _read(self) -> tuple[Columns, dict[str, Texts]]:
        request = self.request
        rows = rows_of(self.data)
        columns = request.columns if reads_by_patient() else self._columns_in(rows)
        reader = Reader(
            self.tokenizer, self.max_length, columns, request.client, request.category,
            request.classes, request.base.labels(self.folder) if columns.label else (),
        )  # fmt: skip
        train = self._texts_in(rows, reader)
        columns = train.columns
        if columns.label and len(train.data.classes) < 2:
            raise UserError(f"{rows.source}: all texts have the same {columns.label}")
        if isinstance(request.test, float):
            train, test = train.split(request.test)
        else:
            rows = rows_of(self._resolve_path(request.test))
            # Test examples need no client, and no category.
            client = request.client if request.client in rows.columns else None
            reader = replace(reader, client=client, category=None, classes=train.data.classes)
            test = self._texts_in(rows, reader)
        return columns, {"dataset": train, "test": test}


class LanguageInternals(TorchInternals):
    """What follows from a language task's pretrained model and texts."""

    def full_loading(self, task: LanguageTask) -> Loading:
        stated = self.loading
        base = task.request.base
        # If a function brings the adapter, programs rely on the files of the whole model.
        is_adapter_enough = base.lora is not None or hasattr(base.model, "peft_config")
        return replace(
            stated,
            outputs=stated.outputs or ("classes" if task.material.classes else None),
            save=stated.save or ("trained" if is_adapter_enough else None),
        )

    def pins_frozen(self, task: LanguageTask) -> bool:
        # A configuration of PEFT may add frozen weights, or change the base.
        return bool(task.request.base.sha256) and isinstance(task.request.base.lora, int)

    def adds_adapter(self, task: LanguageTask) -> bool:
        base = task.request.base
        return base.is_function and base.lora is None and base.has_adapter()

    def save(self, task: LanguageTask, model: Any, folder: Path) -> None:
        save_pretrained(model, task.material.tokenizer, folder / "model")

    def example_facts(self, task: LanguageTask, part: str) -> dict[str, Any]:
        inputs = EARLIER_INPUTS if is_earlier_run() else INPUTS
        return {"inputs": inputs, "range": "", "fingerprint": task.material.fingerprint(part)}

    def rows(self, task: LanguageTask) -> NDArray[np.int32]:
        return np.asarray(examples_of(task, "dataset").x)  # a chat may give several examples

    def base_sha256(self, task: LanguageTask) -> str | None:
        material = task.material
        return task.request.base.known_sha256(material.folder, material.tokenizer, material.classes)


class LanguageTask(TorchTask, label=GROUP, batch_weight=counted_labels, outputs="classes"):
    """What ``language_task`` returns."""

    request: ClassVar[Request]
    #: What a script has read. A task in a file reads from its ``data_dir``.
    read: ClassVar[Material | None] = None
    _has_logged = False
    _fluffle = LanguageInternals(opens_files=True)

    @cached_property
    def material(self) -> Material:
        """The tokenizer and the texts."""
        if self.read and is_earlier_run() and not self.read.columns.text:
            # The script has read its chats before the run, and so by today's rules.
            return Material(replace(self.request, columns=self.read.columns), self.read.folder)
        return self.read or Material(self.request, self.data_dir, of_sites=not self.clients)

    @property
    def metrics(self) -> Any:  # type: ignore[override]
        """The accuracy of a classifier, or the perplexity."""
        return ["accuracy"] if self.material.classes else [Perplexity()]

    def model(self) -> Any:
        material = self.material
        logs = not self._has_logged
        self._has_logged = True
        return self.request.base.made(
            material.folder, material.tokenizer, material.classes, bool(self.request.classes), logs
        )

    def dataset(self) -> Any:
        texts = self.material.texts("dataset")
        if self.clients and self.partition.kind in BY_LABEL and not texts.data.classes:
            raise UserError(
                f"partition.kind = {self.partition.kind!r} divides by a category. Name its column "
                "in language_task, with category=."
            )
        return texts

    def test(self) -> Any:
        return self.material.texts("test")

    def collate(self, items: list[Any]) -> dict[str, Any]:
        import torch

        texts = [item["tokens"] for item in items]
        batch = inputs_of(texts, padding_of(self.material.tokenizer))
        if self.material.classes:
            return batch | {"labels": torch.tensor([item[GROUP] for item in items])}
        return batch | {"labels": labels_of(texts)}

    def step(self, model: Any, batch: dict[str, Any]) -> tuple[Any, Any]:
        loss, logits = loss_and_logits(model, batch)
        return loss, logits.float() if self.material.classes else loss

    def _returned(self, part: str) -> Any:
        if part not in self._parts:
            texts: Texts = getattr(self, part)()
            data = texts.data
            y: NDArray[Any] = data.y.copy()
            about = Description(
                line=texts.understood,
                classes=data.classes,
                has_doubts=texts.has_doubts,
                division=Division(depends_on_others=isinstance(self.request.test, float)),
                clients=data.clients,
                identities=identities_in(texts, np.arange(len(texts))),
                signatures=signatures_of_texts([one.ids for one in texts.tokens]),
            )
            # In another process, the array has lost its names.
            owners = named_owners(data.owners, data.clients)
            self._parts[part] = TorchExamples(
                with_description(data.x, y, about), texts, owners, data.clients, texts
            )
        return super()._returned(part)


@explains_arguments
def language_task(
    model: Any,
    data: Any,
    *,
    client: str | None = None,
    lora: Any = None,
    test: Any = 0.1,
    text: str | None = None,
    label: str | None = None,
    prompt: str | Sequence[str] | None = None,
    answer: str | None = None,
    messages: str | None = None,
    category: str | None = None,
    classes: Sequence[str] | None = None,
    max_length: int | None = None,
    tokenizer: Any = None,
    sha256: str | None = None,
) -> type[TorchTask]:
    """Make a task that fine-tunes a model of Transformers on texts.

    This needs the extra ``language``. You need to name the columns of the texts only if they do not
    have well-known names.

    Args:
        model: A folder, a name on the Hugging Face hub, a model, or a function that makes one. A
            folder or a name is loaded in float32. A model object keeps its dtype, and training
            never changes this object.
        data: A file (JSONL, JSON, CSV or Parquet), a data set of Hugging Face, a data frame, or a
            list of dicts. In a task's file, a relative path begins at ``--data``, or else in the
            folder of this file.
        client: The column that names the client of each text.
        lora: The rank of LoRA in all linear layers, or a PEFT configuration. With None, all weights
            are trained.
        test: The share of each client's texts that is held out for tests, or separate test data.
        text: The column of the texts that the model learns to continue or to classify.
        label: The column of the classes. With it, the model is a classifier.
        prompt: The column of the prompts. For a list of columns, their texts are joined by empty
            lines.
        answer: The column of the answers to the prompts.
        messages: The column of chats, each of which is a list of messages.
        category: The column by which a partition such as "dirichlet" divides the texts.
        classes: The labels, in the order of their numbers. A classifier at sites needs them.
        max_length: The number of tokens after which a text is cut. Default: 512, or the model's own
            limit if that is smaller.
        tokenizer: A folder, a name or a tokenizer. Default: the model's tokenizer.
        sha256: The hash that the pretrained model must have. Each run prints this hash.

    Returns:
        A subclass of ``TorchTask``, for ``fl.run(task=…)``.

    Raises:
        UserError: If the extra is not installed, or an argument is not valid.
    """
    global _newest
    _check_installed()
    prompts = (prompt,) if isinstance(prompt, str) else tuple(prompt or ())
    request = Request(
        # A script may change these objects for its next run.
        Base(_plain(model), copy.deepcopy(_plain(tokenizer)), copy.deepcopy(lora), sha256),
        _plain(data),
        _plain(test),
        Columns(text or (label and "text"), label, prompts, answer, messages),
        client,
        category,
        None if classes is None else tuple(map(str, classes)),
        max_length,
    )
    _check(request)
    module = str(sys._getframe(2).f_globals.get("__name__"))  # 1 is the decorator
    own: dict[str, Any] = {"__module__": module, "request": request}
    if module.startswith(OWN_MODULE):
        return _task_with(own)
    own |= _script_task(Material(request, Path.cwd()))
    _newest = _task_with(own)
    _made[_newest] = own[GIVEN]
    return _newest


def task_of_copy(
    copy_of_run: Path, data: DataDescription, own: type | None, accept_changes: bool
) -> type:
    """Returns the task that a run's copy describes: one of this process, or else a new one without
    data. Raises: UserError if that needs an object of the script.

    own: the task that this process has given the run. accept_changes: prefer the newest task.
    """
    if accept_changes and _newest is not None:
        return _newest
    text = copy_of_run.read_text(encoding="utf-8")
    code = normalise_code(text.encode())
    alike = [
        task for task, its in reversed([*_made.items()]) if normalise_code(its.encode()) == code
    ]
    if own is not None and own in alike:
        return own
    for task in alike:  # baselines need the texts
        if _made[task] == text and _has_data(vars(task)["read"], data):
            return task
    stored = arguments_in(text)
    if stored["model"] and stored["tokenizer"]:
        return _stored_task(stored, text)
    if alike:
        return alike[0]
    what = "its tokenizer as an object" if stored["model"] else "its model as an object or function"
    cause = f"the run's fl.language_task got {what}, which a run does not store"
    if _newest is None:
        raise UserError(
            f"{cause}. First call fl.language_task in Python as you did for the run, and then use "
            "fl.load."
        )
    raise UserError(
        f"{cause}, and the tasks of this process differ from {copy_of_run}. Call fl.language_task "
        "again as you did for the run. Or take the newest task: fl.load(…, accept_changes=True)."
    )


def _has_data(material: Material, data: DataDescription) -> bool:
    parts = data.parts.items()
    return all(material.fingerprint(part.rstrip("()")) == one.fingerprint for part, one in parts)


def _stored_task(stored: dict[str, Any], text: str) -> type[TorchTask]:
    _check_installed()
    lora = stored["lora"]
    if isinstance(lora, dict):
        from peft import get_peft_config

        lora = get_peft_config(lora)
    base = Base(stored["model"], stored["tokenizer"], lora, None)
    columns = Columns(**stored["columns"] | {"prompt": tuple(stored["columns"]["prompt"])})
    classes = tuple(stored["classes"])
    request = Request(base, None, None, columns, None, None, classes, stored["max_length"])
    return _task_with({"request": request, "read": Material(request, Path.cwd()), GIVEN: text})


def _task_with(own: dict[str, Any]) -> type[TorchTask]:
    return type(LanguageTask.__name__, (LanguageTask,), own)


def _script_task(material: Material) -> dict[str, Any]:
    """A script's data are read at once, because they decide the run's clients and defaults."""
    base = material.request.base
    reading = {
        "columns": vars(material.columns),
        "classes": material.classes,
        "max_length": material.max_length,
    }
    text = text_of(base, material.folder, material.tokenizer, reading)
    return {"read": material, GIVEN: text} | _settings_of(material)


def settings_at(task: type[LanguageTask], place: Path) -> SimpleNamespace:
    """Returns the settings that a task in a file would have in a script."""
    file = Material(task.request, place).data
    changed = file.stat().st_mtime_ns if isinstance(file, Path) and file.exists() else None
    return _settings_at(task, place, changed)


@lru_cache(maxsize=1)  # a sweep asks for each run
def _settings_at(task: type[LanguageTask], place: Path, changed: int | None) -> SimpleNamespace:
    return SimpleNamespace(**_settings_of(Material(task.request, place)))


def _settings_of(material: Material) -> dict[str, Any]:
    """Returns the attributes from which ``config/task_defaults.py`` completes an experiment."""
    train = material.texts("dataset")
    request = material.request
    defaults = partial(defaults_for, len(train), request.base.has_adapter, bool(request.category))
    own: dict[str, Any] = {"_fluffle": replace(LanguageTask._fluffle, defaults=defaults)}
    if train.data.owners is not None:
        own |= {"is_natural": True, "clients_of_data": len({*train.data.owners.tolist()})}
    return own


def _plain(given: Any) -> Any:
    return os.path.expanduser(given) if isinstance(given, str | os.PathLike) else given


def _check_installed() -> None:
    for package in ("torch", "transformers", "peft"):
        if importlib.util.find_spec(package) is None:
            raise UserError(f"language_task needs {package}: {install_command('language')}")


def _check(request: Request) -> None:
    """Raises: UserError for arguments that cannot be used, whatever the data are."""
    for name in (*request.columns.names, request.client, request.category):
        if isinstance(name, list | tuple):
            raise UserError(
                f"only prompt= takes several columns. Join {name!r} into one column, and name that."
            )
    lora = request.base.lora
    if not (lora is None or _is_count(lora, 1) or hasattr(lora, "peft_type")):
        raise UserError(f"lora={lora!r} must be a rank, such as 8, or a LoraConfig of PEFT")
    if getattr(lora, "is_prompt_learning", False):
        raise UserError("lora= takes no method that learns prompts. Use torch_task for these.")
    if not (request.max_length is None or _is_count(request.max_length, 2)):
        raise UserError(f"max_length={request.max_length!r} must be a number of at least 2 tokens")
    test = request.test
    if test is None or (isinstance(test, int | float) and not 0 < test < 1):
        raise UserError(f"test={test!r} must be a share above 0 and below 1, or other data")
    if not (isinstance(request.base.model, str) or callable(request.base.model)):
        raise UserError("the model must be a name, a folder, a model, or a function that makes one")


def _is_count(value: Any, least: int) -> bool:
    return type(value) is int and value >= least


def _check_labels(request: Request, columns: Columns, of_sites: bool) -> None:
    """Raises: UserError if ``classes`` or ``category`` does not fit the columns."""
    if request.classes and not columns.label:
        raise UserError("classes= is for a classifier. Name the labels' column with label=.")
    if columns.label and request.category:
        raise UserError("a partition divides a classifier's texts by label. Remove category=.")
    if columns.label and of_sites and not request.classes:
        raise UserError("all sites must number the labels alike. Add classes=[…] to language_task.")
