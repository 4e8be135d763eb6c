"""What the installed Fluffle offers to programs, as plain data, and how two such records differ.

``describe()`` has the public names with their signatures, the commands with their flags, the keys
of experiments with their defaults, and the names of Prometheus metrics. ``broken(old, new)`` yields
a line for everything that ``old`` offered and ``new`` does not. Additions are allowed.
"""

import dataclasses
import enum
import importlib
import inspect
import re
import typing
from pathlib import Path

from fluffle.commands.app import app

#: Names outside ``fluffle.__all__`` that the manual or the examples tell users to import.
ALSO_PUBLIC = {
    "fluffle.worker.datasets": ("Expected", "Recipe", "Source", "load"),
    "fluffle.aggregator.strategies.base": ("Parameters",),
}
_SPECIAL = ("__init__", "__len__", "__iter__", "__bool__", "__getitem__", "__call__")


def plain(value):
    """A default as JSON. Objects that have no lasting text are only "object"."""
    if isinstance(value, enum.Enum):
        return plain(value.value)
    if isinstance(value, float) and value in (float("inf"), float("-inf")):
        return str(value)
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Path):
        return value.as_posix()
    if isinstance(value, list | tuple):
        return [plain(one) for one in value]
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    return "object"


def signature(function):
    """Each parameter as text, such as ``seed=0``; with ``/`` and ``*`` as in Python."""
    try:
        parameters = [*inspect.signature(function).parameters.values()]
    except (TypeError, ValueError):
        return None
    found = []
    for one in parameters:
        if one.name in ("self", "cls"):
            continue
        entry = {"name": one.name, "kind": one.kind.name.lower()}
        if one.default is not one.empty:
            entry["default"] = plain(one.default)
        found.append(entry)
    return found


def _members(kind):
    members = {}
    for base in reversed(kind.__mro__):
        if not base.__module__.startswith("fluffle"):
            continue
        for name in (*getattr(base, "__annotations__", {}), *vars(base)):
            if name.startswith(("_", "model_config")) and name not in _SPECIAL:
                continue
            value = inspect.getattr_static(kind, name, None)
            is_method = inspect.isfunction(value) or isinstance(value, classmethod | staticmethod)
            members[name] = signature(getattr(kind, name)) if is_method else "attribute"
    return members


def _described(value):
    if inspect.isclass(value) and typing.get_origin(value) is None:
        bases = [base.__name__ for base in value.__mro__[1:] if base.__module__ == "builtins"]
        found = {"is": "class", "members": _members(value), "subclass_of": sorted(bases)}
        if issubclass(value, tuple):
            found["fields"] = [*getattr(value, "_fields", ())]
        if dataclasses.is_dataclass(value) or issubclass(value, tuple):
            found["members"]["__init__"] = signature(value)
        return found
    if inspect.isfunction(value):
        return {"is": "function", "signature": signature(value)}
    return {"is": "value"}


def names():
    import fluffle

    found = {name: _described(getattr(fluffle, name)) for name in sorted(fluffle.__all__)}
    for module, those in ALSO_PUBLIC.items():
        for name in those:
            try:
                value = getattr(importlib.import_module(module), name)
            except (ImportError, AttributeError):
                continue
            found[f"{module}.{name}"] = _described(value)
    return found


def commands():
    import typer.main

    found = {}

    def visit(command, words):
        flags, arguments = {}, []
        for one in command.params:
            entry = {"required": bool(one.required), "many": one.multiple or one.nargs == -1}
            entry["default"] = plain(one.default)
            variables = [one.envvar] if isinstance(one.envvar, str) else [*(one.envvar or ())]
            entry["variables"] = variables
            if one.param_type_name == "argument":
                arguments.append(entry)
                continue
            entry["takes_value"] = not one.is_flag
            flags |= dict.fromkeys((*one.opts, *one.secondary_opts), entry)
        found[" ".join(words)] = {"arguments": arguments, "flags": flags}
        for name, below in getattr(command, "commands", {}).items():
            visit(below, [*words, name])

    visit(typer.main.get_command(app), ["fluffle"])
    return found


def _models(annotation):
    from pydantic import BaseModel

    if inspect.isclass(annotation) and typing.get_origin(annotation) is None:
        return [annotation] if issubclass(annotation, BaseModel) else []
    return [model for one in typing.get_args(annotation) for model in _models(one)]


def _words(annotation):
    if typing.get_origin(annotation) is typing.Literal:
        return [*typing.get_args(annotation)]
    return [word for one in typing.get_args(annotation) for word in _words(one)]


def keys():
    """Every key by ``table.key``. A strategy, step or schedule stands in brackets."""
    from fluffle import Experiment
    from fluffle.schemas.tables.aggregation import strategies

    found = {}

    def visit(model, where):
        for name, field in model.model_fields.items():
            key = f"{where}.{name}".lstrip(".")
            inside = _models(field.annotation)
            if key == "aggregation":
                for strategy, table in strategies().items():
                    visit(table, f"aggregation[{strategy}]")
                continue
            for table in inside:
                kind = table.model_fields.get("kind")
                kinds = _words(kind.annotation) if kind and len(inside) > 1 else []
                for one in kinds or ["own" if len(inside) > 1 else ""]:
                    visit(table, f"{key}[{one}]" if one else key)
            if not inside:
                entry = {"required": field.is_required()}
                if not field.is_required():
                    entry["default"] = plain(field.get_default(call_default_factory=True))
                if words := _words(field.annotation):
                    entry["choices"] = sorted(map(str, words))
                found[key] = entry

    visit(Experiment, "")
    # What all strategies have alike is listed once.
    everywhere = [*strategies()]
    for name in {key.partition("].")[2] for key in found if key.startswith("aggregation[")}:
        usual = found.get(f"aggregation[fedbuff].{name}")
        if all(f"aggregation[{one}].{name}" in found for one in everywhere) and name != "strategy":
            found[f"aggregation.{name}"] = usual
            for one in everywhere:
                if found[f"aggregation[{one}].{name}"] == usual:
                    del found[f"aggregation[{one}].{name}"]
    return dict(sorted(found.items()))


def metrics(run_folder):
    """The Prometheus metrics, with their types, of a worker, an evaluator and this run."""
    from fluffle.monitor import prometheus as made

    registry = made.new_registry()
    made.register_service_info(registry, "aggregator", "fluffle")
    made.WorkerMetrics(registry, 1)
    made.EvaluatorMetrics(registry)
    made.AggregatorMetrics(registry, Path(run_folder))
    found = {}
    for family in registry.collect():
        if family.name.startswith("fluffle"):
            labels = {label for sample in family.samples for label in sample.labels}
            found[family.name] = {"type": family.type, "labels": sorted(labels)}
    return dict(sorted(found.items()))


def paths(value, where=""):
    """The keys of JSON output, such as ``summary.metrics.loss``. ``[]`` is an entry of a list."""
    if isinstance(value, list):
        return sorted({path for one in value for path in paths(one, f"{where}[]")})
    if not isinstance(value, dict):
        return []
    found = set()
    for key, one in value.items():
        place = f"{where}.{'N' if re.fullmatch(r'[0-9]+', key) else key}".lstrip(".")
        found |= {place, *paths(one, place)}
    return sorted(found)


def describe():
    return {"names": names(), "commands": commands(), "keys": keys()}


def _signature_broken(old, new):
    """Yields what a call that fitted ``old`` would miss in ``new``."""
    if old is None or old == "attribute":
        if old == "attribute" and isinstance(new, list):
            yield "is now a method"
        return
    if not isinstance(new, list):
        yield "can no longer be called"
        return
    by_name = {one["name"]: one for one in new}
    by_place = [one for one in new if one["kind"].startswith("positional")]
    for place, one in enumerate(old):
        name, kind = one["name"], one["kind"]
        if kind.startswith("var_"):
            if not any(other["kind"] == kind for other in new):
                yield f"no longer takes *{name}"
            continue
        now = by_name.get(name)
        if kind == "positional_only":
            now = by_place[place] if place < len(by_place) else None
        if now is None:
            yield f"has no parameter {name}"
        elif kind.startswith("positional") and now not in by_place[place : place + 1]:
            yield f"{name} is no longer parameter {place + 1}"
        elif kind != "positional_only" and now["kind"] == "positional_only":
            yield f"{name} can no longer be given by name"
        elif "default" in one and now.get("default", "required") != one["default"]:
            yield f"the default of {name} was {one['default']!r}, is {now.get('default', 'gone')!r}"
    known = {one["name"] for one in old}
    count = sum(one["kind"] == "positional_only" for one in old)
    for one in new[count:]:
        if one["name"] not in known and "default" not in one and one["kind"][:4] != "var_":
            yield f"needs the new parameter {one['name']}"


def _name_broken(old, new):
    if old["is"] == "function":
        yield from _signature_broken(old["signature"], new.get("signature"))
    if old["is"] != "class":
        return
    if new["is"] != "class":
        yield "is no longer a class"
        return
    for base in {*old["subclass_of"]} - {*new["subclass_of"]}:
        yield f"is no longer a {base}"
    if old.get("fields") not in (None, new.get("fields")):
        yield f"unpacks into {new.get('fields')}, not {old['fields']}"
    for name, member in old["members"].items():
        if name not in new["members"]:
            yield f"has no {name}"
        else:
            yield from (f"{name} {one}" for one in _signature_broken(member, new["members"][name]))


def _value_broken(old, new):
    """For a flag, an argument, a key or a metric."""
    if new.get("required") and not old.get("required"):
        yield "is now required"
    if old.get("many") and not new.get("many"):
        yield "can no longer be repeated"
    for what in ("default", "takes_value", "type"):
        if what in old and not old.get("required") and old[what] != new.get(what):
            yield f"{what} was {old[what]!r}, is {new.get(what)!r}"
    for what in ("variables", "labels", *(("choices",) if "choices" in new else ())):
        yield from (f"lacks {one}" for one in old.get(what, ()) if one not in new.get(what, ()))


def _command_broken(old, new):
    for place, one in enumerate(old["arguments"]):
        now = new["arguments"][place : place + 1]
        said = _value_broken(one, now[0]) if now else ["is gone"]
        yield from (f"argument {place + 1} {line}" for line in said)
    if any(one["required"] for one in new["arguments"][len(old["arguments"]) :]):
        yield "needs a new argument"
    for flag, one in old["flags"].items():
        said = _value_broken(one, new["flags"][flag]) if flag in new["flags"] else ["is gone"]
        yield from (f"{flag} {line}" for line in said)
    for flag, one in new["flags"].items():
        if one["required"] and flag not in old["flags"]:
            yield f"needs the new flag {flag}"


def _json_broken(old, new):
    return (f"has no key {path}" for path in old if path not in new)


def _same(old, new):
    return [] if old == new else [f"was {old!r}, is {new!r}"]


def broken(old, new):
    """Yields a line for each thing that ``old`` offered, and ``new`` does not."""
    rules = {"names": _name_broken, "commands": _command_broken, "keys": _value_broken}
    rules |= {"metrics": _value_broken, "json": _json_broken, "exit codes": _same, "routes": _same}
    for part, rule in rules.items():
        for name, was in old.get(part, {}).items():
            now = new.get(part, {}).get(name)
            if now is None and part == "keys":  # a key of one strategy, or of all
                each = [one for key, one in new[part].items() if re.sub(r"\[.*\]", "", key) == name]
                now = new[part].get(re.sub(r"\[.*\]", "", name), each[0] if each else None)
            for line in ["is gone"] if now is None else rule(was, now):
                yield f"{part}: {name} {line}"
