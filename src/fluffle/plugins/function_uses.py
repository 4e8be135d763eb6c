"""Reads in the bytecode of a function which outer names it uses, and how."""

import ast
import dis
import linecache
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import NamedTuple

from fluffle.base.syntax import safe_parsing

_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF")
_STORES = ("STORE_GLOBAL", "STORE_DEREF")
#: The calls whose first argument is a path to which they only write.
_WRITES = re.compile(r"(np|numpy)\.save\w*|.*\.(to_csv|savefig)|os\.makedirs")
_Place = tuple[int, int]


class Uses(NamedTuple):
    """The names in a function."""

    words: frozenset[str]
    #: Its global variables, and the variables that it reads otherwise than by a literal key.
    read: frozenset[str]
    read_whole: frozenset[str]
    #: The variable and the key of each ``name["key"]`` and ``name.get("key")``.
    keys: frozenset[tuple[str, str]]
    #: The outer variables and the attributes that it assigns.
    changed: frozenset[str]
    assigned: frozenset[str]
    assigned_to_globals: frozenset[str]
    #: The variables that only name files to which it writes.
    outputs: frozenset[str]
    #: The modules that it imports, with the dots of a relative import.
    imports: frozenset[str]
    #: The environment variables that it names, and the outer variables that have such a name.
    environment: frozenset[str]
    environment_by: frozenset[str]


@lru_cache(maxsize=1024)
def uses_in(code: CodeType, without_outputs: bool = False) -> Uses:
    """without_outputs: leave out the expressions that name a file to which the code writes."""
    every = [step for step in instructions(code) if step.opname != "PUSH_NULL"]
    spans = _outputs_in("".join(linecache.getlines(code.co_filename))) if without_outputs else ()
    steps = [step for step in every if not _is_within(step, spans)]

    def names(*operations: str) -> frozenset[str]:
        return frozenset(step.argval for step in steps if step.opname in operations)

    loads = [
        (one.argval, _key_at(steps, at)) for at, one in enumerate(steps) if one.opname in _LOADS
    ]
    asked = [*_environment_in(steps)]
    return Uses(
        words=frozenset(step.argval for step in steps if isinstance(step.argval, str)),
        read=names("LOAD_GLOBAL"),
        read_whole=frozenset(name for name, key in loads if key is None),
        keys=frozenset((name, key) for name, key in loads if key is not None),
        changed=names(*_STORES),
        assigned=names("STORE_ATTR"),
        assigned_to_globals=frozenset(
            following.argval
            for step, following in pairwise(steps)
            if (step.opname, following.opname) == ("LOAD_GLOBAL", "STORE_ATTR")
        ),
        outputs=frozenset(step.argval for step in every if step.opname in _LOADS) - names(*_LOADS),
        imports=frozenset(
            "." * level.argval + ".".join(filter(None, (step.argval, member)))
            for level, members, step in zip(every, every[1:], every[2:], strict=False)
            if step.opname == "IMPORT_NAME"
            for member in ("", *(members.argval or ()))
        ),
        environment=frozenset(step.argval for step in asked if _is_text(step)),
        environment_by=frozenset(step.argval for step in asked if step.opname in _LOADS),
    )


def instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yields those of the code, and of the functions inside it."""
    yield from (step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from instructions(constant)


def _is_text(step: dis.Instruction) -> bool:
    return step.opname == "LOAD_CONST" and isinstance(step.argval, str)


def _key_at(steps: Sequence[dis.Instruction], at: int) -> str | None:
    """Returns the literal key, if the code takes only this entry from the variable at this step."""
    with suppress(ValueError):  # the code ends
        first, second, *rest = steps[at + 1 : at + 9]
        if _is_text(first) and (second.opname.endswith("_SUBSCR") or second.argrepr == "[]"):
            return str(first.argval)
        if first.opname == "LOAD_ATTR" and first.argval == "get" and _is_text(second):
            count = 1  # of arguments. In ``get("rate" + client)``, the text is only a part of one.
            for step in rest:
                if step.opname == "CALL":
                    return second.argval if step.arg == count <= 2 else None
                if not step.opname.startswith(("LOAD_", "BUILD_LIST", "BUILD_MAP")):
                    break
                count += step.opname != "LOAD_ATTR"
    return None


def _environment_in(steps: Sequence[dis.Instruction]) -> Iterator[dis.Instruction]:
    """Yields the steps that load the name of an environment variable."""
    for at, step in enumerate(steps[:-2]):
        if step.argval in ("environ", "getenv") and step.opname != "LOAD_CONST":
            following = steps[at + 1]
            if following.opname == "CONTAINS_OP":
                yield steps[at - 1 - (step.opname == "LOAD_ATTR")]
            else:
                yield steps[at + 2] if following.opname == "LOAD_ATTR" else following


def _is_within(step: dis.Instruction, spans: Sequence[tuple[_Place, _Place]]) -> bool:
    line, last_line, column, last_column = (one or 0 for one in step.positions or (0,) * 4)
    return any(begin <= (line, column) and (last_line, last_column) <= end for begin, end in spans)


@lru_cache(maxsize=64)
def _outputs_in(text: str) -> Sequence[tuple[_Place, _Place]]:
    """Returns where the expressions begin and end that name a file to which the text writes."""
    with suppress(SyntaxError, ValueError), safe_parsing():
        calls = (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call))
        return [
            ((path.lineno, path.col_offset), (path.end_lineno or 0, path.end_col_offset or 0))
            for call in calls
            for path in _written_by(call)
        ]
    return ()


def _written_by(call: ast.Call) -> list[ast.expr]:
    name = ast.unparse(call.func)
    owner = [call.func.value] if isinstance(call.func, ast.Attribute) else []
    if name == "open" or name.endswith(".open"):
        given = [*call.args, *(one.value for one in call.keywords if one.arg == "mode")]
        for path, mode in pairwise([*owner, *given]):
            if isinstance(mode, ast.Constant) and re.fullmatch(r"[awx][bt]?", str(mode.value)):
                return [path]
    if name.endswith((".write_text", ".write_bytes", ".mkdir")):
        return owner
    if name == "torch.save":
        return call.args[1:2]
    return call.args[:1] if _WRITES.fullmatch(name) else []
