"""Describes a script's language task, as the text of the run's copy of it.

The first line has the arguments with their paths, from which the task can be made again. Like any
comment, it may differ when a run continues. The other lines must not, and they tell tasks apart.
"""

import dataclasses
import hashlib
import inspect
import json
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from fluffle.base.syntax import safe_parsing
from fluffle.plugins.code_files import comments_on
from fluffle.worker.language.pretrained_model import Base
from fluffle.worker.tasks.torch.description import describe_model, is_module

ARGUMENTS = "# language_task: "
#: What differs between the machines and releases that load one model.
_OF_MACHINE = ("_name_or_path", "transformers_version", "peft_version", "base_model_name_or_path")


def text_of(base: Base, folder: Path, tokenizer: Any, reading: dict[str, Any]) -> str:
    """folder: where relative paths begin. reading: the arguments that say how texts are read."""

    def named(given: Any) -> str | None:
        if not isinstance(given, str):
            return None
        return str(folder / given) if (folder / given).is_dir() else given

    settings = {"lora": _settings_of(base.lora), **reading}
    places = {
        "model": named(base.model),
        "tokenizer": named(base.model if base.tokenizer is None else base.tokenizer),
    }
    words = [tokenizer.get_vocab(), tokenizer.chat_template, tokenizer.special_tokens_map]
    facts = {name: _as_json(value) for name, value in settings.items()}
    facts |= {"tokenizer": _hash_of(words), **_facts_of(base.model)}
    compared = describe_model(base.model, None, None, facts) + comments_on(_code_of(base.model), [])
    return f"{ARGUMENTS}{_as_json(places | settings)}\n{compared}"


def arguments_in(text: str) -> dict[str, Any]:
    """Returns the arguments in a result of ``text_of``. An object's place is None."""
    return dict(json.loads(text.partition("\n")[0].removeprefix(ARGUMENTS)))


def _settings_of(lora: Any) -> Any:
    """Leaves out PEFT's defaults, because each release adds some."""
    if not hasattr(lora, "to_dict"):
        return lora
    usual = {field.name: field.default for field in dataclasses.fields(lora)}
    return {key: one for key, one in _portable(lora).items() if one != usual.get(key)}


def _portable(config: Any) -> dict[str, Any]:
    return {key: one for key, one in config.to_dict().items() if key not in _OF_MACHINE}


def _facts_of(model: Any) -> dict[str, str]:
    name = model if isinstance(model, str) else getattr(model, "name_or_path", "")
    facts = {"model": Path(name).name}
    if is_module(model) and hasattr(model, "config"):
        facts["config"] = _hash_of(_portable(model.config))
        facts["dtypes"] = _as_json({str(one.dtype) for one in model.parameters()})
    return facts


def _code_of(model: Any) -> list[str]:
    """Returns the text of a function that makes the model, and the numbers that it was given."""
    given: list[Any] = []
    if isinstance(model, partial):
        given += [*model.args, *model.keywords.values()]
        model = model.func
    if not inspect.isfunction(model):
        return []
    given += model.__defaults__ or ()
    for cell in model.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            given.append(cell.cell_contents)
    texts = [f"numbers: {[one for one in given if isinstance(one, int | float)]}"]
    with suppress(OSError), safe_parsing():
        texts.append(inspect.getsource(model))
    return texts


def _as_json(value: Any) -> str:
    return json.dumps(value, default=lambda one: sorted(one) if type(one) is set else str(one))


def _hash_of(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()
