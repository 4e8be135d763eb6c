"""Reads an experiment from its TOML file, then from FLUFFLE_… variables, then from ``--set``. If
several of these sources set a key, the last one counts.

``FLUFFLE_AGGREGATION__QUORUM=5`` and ``--set aggregation.quorum=5`` have the same effect. Values
are read as TOML (numbers, booleans, lists, quoted strings). If a value is not valid TOML, it is
a string. An empty value, as in ``aggregation.quorum=``, removes the key.
"""

import logging
import re
import tomllib
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from fluffle.base.durations import seconds_of
from fluffle.base.errors import closest_name, printable
from fluffle.base.logs import as_python_warnings
from fluffle.base.toml_file import read_toml
from fluffle.base.toml_text import from_toml
from fluffle.config.device_files import read_device_files
from fluffle.config.spelling import same_name, spell_names
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.other_names import hint_for, keys_for
from fluffle.schemas.tables.aggregation import strategies, strategy_table
from fluffle.schemas.tables.columns import DeclaredColumn
from fluffle.schemas.tables.task_and_partition import NO_TASK

_log = logging.getLogger(__name__)

_PREFIX = "FLUFFLE_"
_FOR_PATIENTS = (
    ". [privacy] protects whole clients. To protect each patient, use the table [dp_sgd] instead, "
    "in Python dp_sgd={'epsilon': …, 'delta': …, 'clip_norm': …}"
)
#: If the value of a key is a name, the key's pattern begins with this text.
_WORD = "^[A-Za-z0-9][A-Za-z0-9"
#: The names that ``keras.optimizers.get`` accepts in Keras 3, and those of ``torch.optim``.
_OPTIMIZERS = (
    "adadelta",
    "adafactor",
    "adagrad",
    "adam",
    "adamax",
    "adamw",
    "asgd",
    "ftrl",
    "lamb",
    "lion",
    "muon",
    "nadam",
    "radam",
    "rmsprop",
    "rprop",
    "sgd",
    "sparseadam",
)


def load_experiment(
    path: Path | None, settings: Iterable[str] = (), environment: Mapping[str, str] | None = None
) -> Experiment:
    """Read an experiment; without a file, the default one."""
    document = apply_settings(read_document(path) if path else {}, settings, environment)
    return experiment_of(document, path.parent if path else Path(), str(path or "settings"))


def apply_settings(
    document: dict[str, Any], settings: Iterable[str], environment: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Returns these tables with the user's settings, as for ``--set``."""
    for name, value in (environment or {}).items():
        if name.startswith(_PREFIX) and "__" in name:
            _put(document, name.removeprefix(_PREFIX).lower().replace("__", ".", 1), value)
    # Set the strategy first, because it decides which other keys exist.
    for setting in sorted(settings, key=lambda setting: "strategy" not in setting.split("=")[0]):
        where, equals, value = map(str.strip, setting.partition("="))
        if not (equals and where):
            raise UserError(f"--set {setting}: write KEY=VALUE, such as {_example(where)}=5")
        _put(document, full_name(where, strategy_in(document), document), value)
    return document


def experiment_of(document: dict[str, Any], folder: Path, where: str) -> Experiment:
    """Validate a document whose files are in ``folder``.

    where: the document's name in error messages.
    """
    read_device_files(document.get("devices"), folder)
    spell_names(document)
    _move_weight_decay(document, where)
    _leave_task_to_sites(document)
    try:
        experiment = _validated(document)
    except ValidationError as error:
        raise UserError(f"{where}: {_explain(error.errors()[0], document)}") from None
    _check_optimizer(experiment.training.optimizer)
    return experiment


def _leave_task_to_sites(document: dict[str, Any]) -> None:
    """An experiment with sites that says nothing of a task has none, and no simulated clients."""
    task, participation = document.get("task", {}), document.get("participation")
    has_sites = isinstance(participation, dict) and participation.get("residents")
    if has_sites and task in ({}, {"clients": 0}, {"name": NO_TASK}):
        document["task"] = {"name": NO_TASK, "clients": 0}


def _move_weight_decay(document: dict[str, Any], where: str) -> None:
    """``training.weight_decay`` is short for the optimizer's parameter."""
    training = document.get("training")
    if isinstance(training, dict) and "weight_decay" in training:
        decay = training.pop("weight_decay")
        parameters, key = table_with("training.optimizer_parameters.weight_decay", document)
        if parameters.setdefault(key, decay) != decay:
            raise UserError(
                f"{where}: training.weight_decay disagrees with "
                "training.optimizer_parameters.weight_decay. Remove one of them."
            )


def _validated(document: dict[str, Any]) -> Experiment:
    """Returns the experiment. ``Cohort`` counts as ``cohort``. Raises: ValidationError."""
    try:
        return Experiment.model_validate(document)
    except ValidationError as error:
        first = error.errors()[0]
        if first["type"] != "literal_error" or not isinstance(first["input"], str):
            raise
        table = document.get(str(first["loc"][0]))
        key = first["loc"][-1]
        meant = same_name(first["input"], re.findall(r"'([^']*)'", first["ctx"]["expected"]))
        if meant is None or not isinstance(table, dict) or table.get(key) != first["input"]:
            raise
        return _validated({**document, str(first["loc"][0]): {**table, key: meant}})


def full_name(key: str, strategy: str = "fedbuff", tables: Container[str] = ()) -> str:
    """Add the table to a key that was written without it: ``quorum`` is ``aggregation.quorum``.

    strategy: decides which keys ``[aggregation]`` has. tables: those of the experiment.
    Raises: UserError if no table or several tables have the key.
    """
    if key == "weight_decay":
        return "training.weight_decay"
    if "." in key:
        return key
    homes = [table for table in Experiment.model_fields if key in _known_in(table, strategy)]
    # These two tables exclude each other, and have keys of the same names.
    absent = "privacy" if "dp_sgd" in tables else "dp_sgd"
    homes = [table for table in homes if table != absent]
    if not homes and any(key in other.model_fields for other in strategies().values()):
        homes = ["aggregation"]  # another strategy's key; validation explains that it has no effect
    if len(homes) == 1:
        return f"{homes[0]}.{key}"
    if homes:
        is_shared = "privacy" in homes and key in _known_in("dp_sgd", strategy)
        raise UserError(
            f"{key} is a key of {' and of '.join(homes)}. Write the table too, such as "
            f"{homes[0]}.{key}{_FOR_PATIENTS if is_shared else ''}"
        )
    known = {k: f"{table}.{k}" for table in Experiment.model_fields
             for k in _known_in(table, strategy)}  # fmt: skip
    close = closest_name(key, known)
    meant = hint_for(key) or (f"; did you mean {known[close]}?" if close else "")
    if "parameters" in _known_in("aggregation", strategy):  # the user's own strategy
        way = f"A parameter of your strategy is aggregation.parameters.{key}"
        meant = f"{meant or '.'} {way}"
    raise UserError(f"unknown key {key}{meant}")


def counterpart(word: str) -> str | None:
    """Returns the key, with its table, for which a word of another framework stands; or None."""
    return next(iter(keys_for(word)), None)


def _check_optimizer(name: str) -> None:
    """Find a misspelt optimizer before the run. An engine would report it only at the client."""
    if name.lower() not in _OPTIMIZERS and (meant := closest_name(name, _OPTIMIZERS)):
        raise UserError(f"training.optimizer = {name!r} is not an optimizer; did you mean {meant}?")


def read_document(path: Path) -> dict[str, Any]:
    """Returns the tables of an experiment file."""
    document = read_toml(path, f"there is no experiment file {path}")
    if not document:
        with as_python_warnings():
            _log.warning(
                f"{path} has no keys, so the defaults hold, such as the task "
                f"{Experiment().task.name}. If you have edited the file, save it."
            )
    spell_names(document)
    return document


def value_of(text: str, key: str) -> Any:
    """Returns the value that a user typed for this key: as TOML, or else as text. Raises: UserError
    for a value that is too long or too deeply nested.
    """
    try:
        return from_toml(f"value = {text}", key)["value"]
    except tomllib.TOMLDecodeError:
        return float(text) if re.fullmatch(r"[-+]?(\.\d+|\d+\.)", text) else text


def table_with(key: str, document: dict[str, Any]) -> tuple[dict[str, Any], str]:
    """Returns the table in which this key must be, and the key's name there. Missing tables are
    created. key: such as TABLE.KEY. Raises: UserError if the key's parent is not a table.
    """
    *tables, last = key.split(".")
    nested = document
    for depth, name in enumerate(tables, 1):
        nested = nested.setdefault(name, {})
        if not isinstance(nested, dict):
            way = "; change it in the experiment file" if isinstance(nested, list) else ""
            raise UserError(
                f"{key} cannot be set: {'.'.join(tables[:depth])} is "
                f"{printable(repr(nested), 60)}, not a table{way}"
            )
    return nested, last


def _put(document: dict[str, Any], key: str, text: str) -> None:
    """Set or remove a key, TABLE.KEY."""
    value = value_of(text, key)
    (keys, last) = table_with(key, document)
    table, _, inside = key.partition(".")
    known = last in keys or inside != last or last in _known_in(table, strategy_in(document))
    if text or (table in Experiment.model_fields and not known):  # validation reports unknown keys
        keys[last] = value
        spell_names(document)
    else:
        keys.pop(last, None)


def _explain(error: ErrorDetails, document: Mapping[str, Any]) -> str:
    """Explain an error in one line: the key, the cause and the given value."""
    path = [str(part) for part in error["loc"]]
    where = ".".join(path)
    if error["type"] == "extra_forbidden":
        return f"unknown key {where}{_suggestion(path, strategy_in(document))}"
    if error["type"] == "missing":
        return f"{where} is missing{_FOR_PATIENTS if where == 'privacy.noise_multiplier' else ''}"
    if error["type"] == "value_error" and "ctx" in error:
        said = str(error["ctx"]["error"])
        if not said.startswith("must "):  # the other texts name their keys
            return said
        return f"{where} = {_shown(error['input'])}: {_number_in(path, error['input']) or said}"
    if error["type"] == "too_long":
        most = error["ctx"]["max_length"]
        return f"{where} has {len(error['input']):,} entries, but at most {most:,} are possible"
    if error["type"] == "string_pattern_mismatch" and error["ctx"]["pattern"].startswith(_WORD):
        dots = ", dots" if "._" in error["ctx"]["pattern"] else ""
        return (
            f"{where} = {_shown(error['input'])}: use only letters from a to z, digits{dots}, _ "
            "and -, at most 64 characters"
        )
    if error["type"] in ("float_type", "int_type") and (number := _number_in(path, error["input"])):
        return f"{where} = {_shown(error['input'])}: {number}"
    said = f"{where} = {_shown(error['input'])}: {error['msg']}"
    if error["type"] == "literal_error":
        values = re.findall(r"'([^']*)'", error["ctx"]["expected"])
        if close := closest_name(str(error["input"]), values):
            said += f"; did you mean {close}?"
    return said


def _number_in(path: list[str], text: object) -> str:
    """Returns a hint for a key that needs a number, but has a text; "" if there is no hint."""
    if not isinstance(text, str):
        return ""
    with suppress(ValueError):
        float(text)
        return f"write the number without quotes, {text.strip()}"
    key = next(part for part in reversed(path) if not part.isdigit())
    unit, by = ("minutes", 60) if key.endswith("_minutes") else ("seconds", 1)
    if key.endswith(("_s", "_minutes")) and not key.endswith("_per_s"):
        with suppress(UserError):
            return f"write the number of {unit}, {seconds_of(text) / by:g}"
    return ""


def _shown(value: object) -> str:
    """Returns a value as the user wrote it, shortened if it is long."""
    try:
        return printable(repr(value), 200)
    except ValueError, RecursionError:  # a number with too many digits for Python
        return "a value that is too long to show"


def _example(key: str) -> str:
    """Returns a known key with its table as an example, if possible one similar to ``key``."""
    known = {k: f"{name}.{k}" for name in Experiment.model_fields for k in _known_in(name)}
    return counterpart(key) or known.get(closest_name(key, known) or "", "aggregation.quorum")


def strategy_in(document: Mapping[str, Any]) -> str:
    """Returns the strategy whose keys ``[aggregation]`` may have in these unchecked tables."""
    table = document.get("aggregation")
    return str(table.get("strategy", "fedbuff")) if isinstance(table, Mapping) else "fedbuff"


def _known_in(table: str, strategy: str | None = None) -> list[str]:
    if table == "aggregation" and strategy is not None:
        try:
            return list(strategy_table(strategy).model_fields)
        except ValueError:  # validation reports the error
            return list(strategy_table("fedbuff").model_fields)
    kind = Experiment.table_types().get(table)
    return list(kind.model_fields) if kind else []


def _suggestion(path: list[str], strategy: str) -> str:
    known = list(Experiment.model_fields) if len(path) == 1 else _known_in(path[0], strategy)
    if path[:2] == ["task", "columns"]:
        known = list(DeclaredColumn.model_fields)
    word = path[-1]
    close = closest_name(word, known)
    meant = f"; did you mean {'.'.join([*path[:-1], close])}?" if close else ""
    here = meant or f"; the known keys are {', '.join(known)}"
    keys = keys_for(word)
    is_table = len(path) == 1 and close and close.startswith(word)  # such as [train]
    if len(path) > 2 or is_table or ".".join(path) in keys:
        return here
    if keys and keys[0].endswith(f".{word}"):
        return f"{here}{'' if meant else '.'} Another table has this key: {', '.join(keys)}"
    return hint_for(word) or here
