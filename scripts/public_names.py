"""The reference of the public names: signatures and docstrings from the source, and the examples in
``examples/reference``.
"""

import ast
import dataclasses
import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from pydantic import BaseModel

import fluffle as fl

EXAMPLES = Path(__file__).parents[1] / "examples" / "reference"
#: The parts of the page. Each part has files in ``EXAMPLES``, with the names that a file shows.
PARTS = {
    "Runs": {
        "runs": ("run", "load", "Run", "Verified"),
        "keras_script": ("keras_task",),
        "torch_script": ("torch_task",),
        "torch_language": ("language_task",),
        "experiment": ("Experiment",),
        "single_turn": ("one_turn",),
        "worth_it": ("baselines",),
        "stopped": ("Stopped",),
        "user_error": ("UserError",),
    },
    "Your own loop": {"own_loop": ("join", "Federation", "Model")},
    "Sweeps": {"sweeps": ("sweep", "Sweep", "SweepStopped"), "search": ("Range", "Halving")},
    "Tasks": {
        "task": ("Task", "Examples"),
        "torch_class": ("TorchTask",),
        "streamed_task": ("StreamedTask",),
        "array_task": ("ArrayTask",),
        "own_metric": ("over_all",),
    },
    "Data": {
        "client_data": ("ClientData",),
        "csv_file": ("read_csv",),
        "parquet_file": ("read_parquet",),
        "data_frame": ("read_frame", "read_inputs", "Encoding"),
        "study_table": ("StudyTable",),
        "npz_file": ("read_npz",),
        "image_folders": ("read_images",),
        "data_sets": ("load_data",),
        "hub_data": ("read_hub",),
    },
    "Strategies": {
        "strategy": ("Strategy", "State", "Tensors", "ClientUpdate"),
        "order": ("Order",),
        "buffer": ("with_model", "add_to_buffer", "buffered", "mean_of", "next_version"),
    },
    "Client algorithms": {"algorithm": ("Algorithm", "Turn", "After"), "phases": ("Phase",)},
    "Selections and triggers": {"selection": ("Selection",), "trigger": ("Trigger", "Held")},
}
#: Python has no docstrings for aliases of types.
_ALIASES = {
    "Tensors": "A dict of NumPy arrays by name.",
    "State": "What a strategy keeps, as a dict of NumPy arrays. The names begin with `model/` for "
    "the global model, `server/` for arrays that stay, and `buffer/` for the open buffer.",
}
#: Classes and members of which only Fluffle itself uses the details.
_INTERNAL = re.compile(
    r"(Experiment|Halving|Range)\..*|.*Task\.holds_out"
    r"|Task\.(of|prepare|decided_on|code_dir|validation_share)"
    r"|ArrayTask\.model|StreamedTask\.(dataset|client_indices)"
)
_HEAD = """\
# Public names

<!-- python scripts/reference.py writes this page from docstrings and examples/reference. -->

These are all names of `import fluffle as fl`. [From Python](../python.md) explains how to begin.
Each example is a whole program. A comment after `print` shows what the line prints."""
_LINE_LENGTH = 100
_SECTION = re.compile(r"^(Args|Attributes|Returns|Raises|Example):\n", re.M)


def page() -> str:
    """Returns the page as Markdown."""
    paragraphs = [_HEAD]
    for title, examples in PARTS.items():
        paragraphs.append(f"## {title}")
        for example, names in examples.items():
            for name in names:
                paragraphs += [f"### fl.{name}", *_description(name)]
            listed = ", ".join(f"`fl.{name}`" for name in names)
            code = (EXAMPLES / f"{example}.py").read_text(encoding="utf-8")
            paragraphs += [f"**Example** of {listed}:", f"```python\n{code}```"]
    return "\n\n".join(paragraphs) + "\n"


def _description(name: str) -> Iterator[str]:
    if name in _ALIASES:
        yield _ALIASES[name]
        return
    source = inspect.getsource(getattr(fl, name))
    (definition,) = ast.parse(source).body
    if isinstance(definition, ast.FunctionDef):
        yield from _function("fl", definition)
        return
    assert isinstance(definition, ast.ClassDef)
    yield from _paragraphs(definition)
    sections = sections_of(ast.get_docstring(definition) or "")
    explained = entries_of(sections.get("Attributes") or sections.get("Args", ""))
    fields = _fields(getattr(fl, name))
    if set(fields) - explained.keys():
        yield "All fields: " + ", ".join(f"`{field}`" for field in fields) + "."
    if rows := [*_member_rows(definition, source.splitlines())]:
        yield "\n".join(["| member | meaning |", "| --- | --- |", *rows])
    yield from _methods(definition)


def _fields(kind: type) -> list[str]:
    """Returns the fields of a dataclass, a named tuple or a pydantic model, also inherited ones."""
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if issubclass(kind, BaseModel):
        return list(kind.model_fields)
    return list(getattr(kind, "_fields", ()))


def _call(function: ast.FunctionDef) -> str:
    """Returns the function's name with its arguments and their defaults, but without types."""
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(function.args))
    return f"{function.name}({arguments})"


def sections_of(docstring: str) -> dict[str, str]:
    """Returns the sections of a docstring in Google's convention. The first has the title ""."""
    text, *parts = _SECTION.split(docstring)
    bodies = [textwrap.dedent(body).strip() for body in parts[1::2]]
    return {"": text.strip(), **dict(zip(parts[::2], bodies, strict=True))}


def entries_of(section: str) -> dict[str, str]:
    """Returns the meanings in a section such as "Args", by the names before their colons."""
    entries = [_one_line(entry).partition(": ") for entry in re.split(r"\n(?=\S)", section)]
    return {names: meaning for names, _, meaning in entries if meaning}


def _paragraphs(definition: ast.FunctionDef | ast.ClassDef) -> Iterator[str]:
    """Yields the docstring as Markdown, without its example, because the page has longer ones."""
    docstring = (ast.get_docstring(definition) or "").replace("``", "`")
    for title, body in sections_of(docstring).items():
        if not title:
            yield from map(_one_line, body.split("\n\n"))
        elif title == "Returns":
            yield f"**Returns:** {_one_line(body)}"
        elif title != "Example":
            yield "**Arguments:**" if title == "Args" else f"**{title}:**"
            yield "\n".join(f"- `{names}`: {text}" for names, text in entries_of(body).items())


def _function(owner: str, function: ast.FunctionDef) -> Iterator[str]:
    call = textwrap.fill(f"{owner}.{_call(function)}", _LINE_LENGTH, subsequent_indent="    ")
    yield f"```text\n{call}\n```"
    yield from _paragraphs(function)


def _methods(definition: ast.ClassDef) -> Iterator[str]:
    """Yields the methods whose docstrings have sections, and so do not fit into a table."""
    for member in definition.body:
        if (
            isinstance(member, ast.FunctionDef)
            and _is_public(definition, member.name)
            and _SECTION.search(ast.get_docstring(member) or "")
        ):
            yield f"#### {definition.name}.{member.name}"
            yield from _function(definition.name, member)


def _is_public(definition: ast.ClassDef, member: str) -> bool:
    return not (member.startswith("_") or _INTERNAL.fullmatch(f"{definition.name}.{member}"))


def _member_rows(definition: ast.ClassDef, lines: list[str]) -> Iterator[str]:
    for member in definition.body:
        if isinstance(member, ast.FunctionDef):
            name = member.name
            is_property = any("property" in ast.unparse(mark) for mark in member.decorator_list)
            shown = name if is_property else _call(member)
            meaning = ast.get_docstring(member) or ""
        elif isinstance(member, ast.AnnAssign):
            name = shown = ast.unparse(member.target)
            meaning = _comment_above(member, lines)
        else:
            continue
        if meaning and _is_public(definition, name) and not _SECTION.search(meaning):
            meaning = _one_line(meaning).replace("``", "`").replace("|", "\\|")
            yield f"| `{shown}` | {meaning} |"


def _comment_above(field: ast.AnnAssign, lines: list[str]) -> str:
    comment: list[str] = []
    for line in reversed(lines[: field.lineno - 1]):
        if not line.lstrip().startswith("#:"):
            break
        comment.insert(0, line.lstrip().removeprefix("#:"))
    return " ".join(comment)


def _one_line(text: str) -> str:
    return " ".join(text.split())
