"""Every key of the experiment file, with its type, default and meaning, read from ``schemas/``.

Types and limits come from the pydantic models, meanings from the ``#:`` comments above the fields.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import annotated_types
from pydantic import BaseModel
from pydantic.fields import FieldInfo

import fluffle.schemas.tables.update_steps
from fluffle.base.errors import UserError, closest_name, printable
from fluffle.base.syntax import safe_parsing
from fluffle.base.toml_text import value_text
from fluffle.schemas.experiment import Experiment
from fluffle.schemas.other_names import hint_for
from fluffle.schemas.tables.aggregation import (
    AggregationTable,
    CustomParameters,
    own_keys,
    strategies,
)
from fluffle.schemas.tables.columns import DeclaredColumn
from fluffle.schemas.tables.learning_rate_schedules import Schedule, VersionSchedule
from fluffle.schemas.tables.task_and_partition import PARTITIONS

_NAMES = {str: "text", int: "integer", float: "number", bool: "true or false", dict: "table"}
_TAGGED = get_args(get_args(fluffle.schemas.tables.update_steps.UpdateStep)[0])
_COLUMNS = "task.columns"
_SCHEDULED = {"local_schedule": Schedule, "version_schedule": VersionSchedule}
#: The classes of the ``[[update]]`` steps.
STEPS = list(dict.fromkeys(get_args(step)[0] for step in _TAGGED))
#: The value of ``default`` for a key that must be set.
REQUIRED = "required"


@dataclass(frozen=True)
class Key:
    """One key of the experiment file."""

    table: str
    name: str
    type: str
    #: As TOML; ``REQUIRED`` if the key must be set; "" if the meaning describes the default.
    default: str
    meaning: str


@dataclass(frozen=True)
class Section:
    """Keys that belong together: a table, or the further keys of a strategy, step or schedule."""

    #: The table or the setting that has these keys: "[aggregation]", or 'strategy = "fedbuff"'.
    title: str
    table: str
    meaning: str
    keys: list[Key]


def sections() -> Iterator[Section]:
    """Yields the keys of the experiment file in sections, in the order of the file."""
    for table, model in Experiment.table_types().items():
        keys = [key for key in _keys_of(table, model) if key.name not in _SCHEDULED]
        yield Section(f"[{table}]", table, inspect.getdoc(model) or "", keys)
        if table == "task":
            about = inspect.getdoc(DeclaredColumn) or ""
            yield Section(f"[[{_COLUMNS}]]", _COLUMNS, about, _keys_of(_COLUMNS, DeclaredColumn))
        if table == "training":
            for name in _SCHEDULED:
                over = "steps of a turn" if name == "local_schedule" else "versions"
                meaning = f"How the learning rate changes over the {over}."
                yield Section(f"[training.{name}]", f"training.{name}", meaning, _schedule(name))
        if table == "aggregation":
            tables: dict[str, type[AggregationTable]] = {**strategies()}
            tables["FILE.py:Class"] = CustomParameters
            for name, strategy in tables.items():
                own = own_keys(strategy)
                keys = [key for key in _keys_of(table, strategy) if key.name in own]
                meaning = inspect.getdoc(strategy) or ""
                yield Section(f'strategy = "{name}"', table, meaning, keys)
    for step in STEPS:
        kinds = get_args(step.model_fields["kind"].annotation) or ("FILE.py:Class",)
        title = "[[update]] " + " or ".join(f'kind = "{kind}"' for kind in kinds)
        keys = [key for key in _keys_of("update", step) if key.name != "kind"]
        yield Section(title, "update", inspect.getdoc(step) or "", keys)


def _schedule(name: str) -> list[Key]:
    """Returns the keys of all kinds of schedules. Each key's meaning says which kinds have it."""
    table = f"training.{name}"
    found = dict[str, Key]()
    models = get_args(get_args(_SCHEDULED[name])[0])
    kinds = {get_args(m.model_fields["kind"].annotation)[0]: m for m in models}
    shown = ", ".join(f'"{kind}"' for kind in kinds)
    found["kind"] = Key(table, "kind", shown, REQUIRED, "How the rate changes.")
    for model in kinds.values():
        for key in _keys_of(table, model):
            having = [kind for kind, one in kinds.items() if key.name in one.model_fields]
            of = "" if len(having) == len(kinds) else f"{', '.join(having)}: "
            found.setdefault(key.name, replace(key, meaning=of + key.meaning))
    return list(found.values())


def _keys_of(table: str, model: type[BaseModel]) -> list[Key]:
    comments: dict[str, str] = {}
    for base in reversed(model.__mro__):
        if issubclass(base, BaseModel) and base is not BaseModel:
            comments |= _comments(base)
    return [
        Key(table, name, _type(name, field), _default(field), comments.get(name, ""))
        for name, field in model.model_fields.items()
        if f"{table}.{name}" != _COLUMNS
    ]


@cache
def _comments(model: type[BaseModel]) -> dict[str, str]:
    """Returns the ``#:`` comment above each field, as one line."""
    with safe_parsing():
        lines = inspect.getsource(model).splitlines()
        (made,) = ast.parse("\n".join(lines)).body
    assert isinstance(made, ast.ClassDef)
    found = {}
    for statement in made.body:
        if not isinstance(statement, ast.AnnAssign) or not isinstance(statement.target, ast.Name):
            continue
        above: list[str] = []
        for line in reversed(lines[: statement.lineno - 1]):
            if not line.strip().startswith("#:"):
                break
            above.insert(0, line.strip().removeprefix("#:").strip())
        found[statement.target.id] = " ".join(above).replace("``", "")
    return found


def options(annotation: Any) -> list[Any]:
    """Returns the types that a key accepts, without None."""
    if get_origin(annotation) in (Union, UnionType):
        return [t for t in get_args(annotation) if t is not type(None)]
    return [annotation]


def _type(name: str, field: FieldInfo) -> str:
    if field.default == "contiguous":
        return ", ".join(f'"{kind}"' for kind in PARTITIONS) + ', or "FILE.py:Class"'
    if name == "strategy":
        return ", ".join(f'"{s}"' for s in strategies()) + ', or "FILE.py:Class"'
    shown = " or ".join(_type_name(option) for option in options(field.annotation))
    return _with_bounds(shown, field.metadata)


def _type_name(annotation: Any) -> str:
    origin = get_origin(annotation)
    args = get_args(annotation)
    if origin is Annotated:
        metadata = [m for a in args[1:] for m in (a.metadata if isinstance(a, FieldInfo) else [a])]
        return _with_bounds(_type_name(args[0]), metadata)
    if origin is Literal:
        return ", ".join(value_text(value) for value in args)
    if origin is tuple and args[-1] is ...:
        return f"list of {_type_name(args[0])}"
    if origin is tuple:
        return f"list of {len(args)}: " + ", ".join(_type_name(a) for a in args)
    if origin in (Union, UnionType):
        kinds = [get_args(model.model_fields["kind"].annotation)[0] for model in args]
        return "table of kind " + ", ".join(f'"{kind}"' for kind in kinds)
    return _NAMES[origin or annotation]


def _with_bounds(shown: str, metadata: list[Any]) -> str:
    for bound in metadata:
        for sign, kind in ((">", "gt"), ("≥", "ge"), ("<", "lt"), ("≤", "le")):
            if hasattr(bound, kind):
                shown += f", {sign} {_number(getattr(bound, kind))}"
        if isinstance(bound, annotated_types.MaxLen):
            shown += f", at most {bound.max_length}"
    return shown


def _number(value: float) -> str:
    powers = {2**32: "2³²", 2**31: "2³¹", 2**53: "2⁵³"}
    return powers.get(value, f"{value:,}") if isinstance(value, int) else f"{value:g}"


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return REQUIRED
    if field.default is None:
        return ""
    return value_text(field.default)


def text_of(sections: Iterable[Section]) -> str:
    """Returns these keys as TOML, each below a comment with its meaning. If a key appears in
    several sections with the same meaning, the comment is not repeated.
    """
    parts = []
    explained = set[tuple[str, str]]()
    for section in sections:
        first = section.title if section.title == f"[{section.table}]" else f"# {section.title}"
        lines = [first, *_comment(section.meaning)]
        for key in section.keys:
            if (key.name, key.meaning) not in explained:
                lines += ["", *_comment(f"{key.meaning} ({key.type})")]
            explained.add((key.name, key.meaning))
            if key.default in ("", REQUIRED):
                lines.append(f"# {key.name} = …" + f"  {key.default}".rstrip())
            else:
                mark = "" if first == section.title else "# "
                lines.append(f"{mark}{key.name} = {key.default}")
        parts.append("\n".join(lines))
    return "\n\n".join(parts) + "\n"


def _comment(text: str) -> list[str]:
    return textwrap.wrap(" ".join(text.split()), 100, initial_indent="# ", subsequent_indent="# ")


def find(name: str) -> list[Section]:
    """Returns the keys with this name, or all keys of the table, strategy or step with this name.

    Raises: UserError if there is no such key or table. The error suggests the most similar name.
    """
    found = []
    names = set[str]()
    for section in sections():
        words = {section.table, *re.findall(r'"([^"]+)"', section.title)}
        if section.title.strip("[]") != section.table:
            words -= {section.table}
        keys = [key for key in section.keys if name in (key.name, f"{key.table}.{key.name}")]
        if name.strip("[]") in words:
            found.append(section)
        elif keys:
            found.append(replace(section, keys=keys))
        names |= words | {key.name for key in section.keys}
    if not found:
        near = closest_name(name, sorted(names))
        hint = hint_for(name) or (
            f". Did you mean {near}?" if near else ". `fluffle keys` lists all keys."
        )
        raise UserError(f"There is no key, table or strategy {printable(name, 80)!r}{hint}")
    return found
