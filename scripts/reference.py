"""Generate the reference from the code: every experiment key, command and public name.

``python scripts/reference.py`` writes ``docs/reference/keys.toml``, ``commands.txt`` and
``python.md`` for readers of the repository. ``make docs`` shows the same content as pages. It also
writes ``messages.schema.json``.
"""

import inspect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

import message_schema
import public_names
import typer

from fluffle.commands.app import app
from fluffle.config.key_reference import Key, options, sections, text_of

FOLDER = Path(__file__).parents[1] / "docs" / "reference"
_OF_KEYS = """\
An experiment is one TOML file. Keys without *required* may be left out.
`--set aggregation.quorum=5` overrides the file, and so does the environment variable
`FLUFFLE_AGGREGATION__QUORUM=5`; `--set` wins over both."""
_OF_COMMANDS = """\
`fluffle COMMAND --help` prints the same. If a variable is named, it has the same effect as the
option."""


def experiment_page() -> str:
    """Returns all keys, as Markdown tables."""
    parts, anchors = ["# Every key of the experiment file", _OF_KEYS], set[str]()
    for section in sections():
        level, anchor = "###", ""
        if section.title == f"[{section.table}]":
            level, anchor = "##", f" {{ #{section.table} }}"
        parts += [f"{level} {section.title}{anchor}", section.meaning.replace("``", "`")]
        if section.keys:
            rows = [_row(key, anchors) for key in section.keys]
            parts.append(_markdown_table(("key", "type", "default", "meaning"), rows))
    return "\n\n".join(parts) + "\n"


def _row(key: Key, anchors: set[str]) -> tuple[str, ...]:
    name = f"{key.table}.{key.name}"
    anchor = "" if name in anchors else f"{{ #{name} }}"
    anchors.add(name)
    default = f"`{key.default}`" if key.default not in ("", "required") else f"*{key.default}*"
    return f"`{key.name}`{anchor}", key.type, default.strip("*") and default, key.meaning


def commands_text() -> str:
    """Returns all commands, as ``--help`` shows them."""
    parts = []
    for command in commands():
        rows = [(p.words.replace("`", ""), p.meaning) for p in command.parameters]
        wide = max((len(words) for words, _ in rows), default=0)
        lines = [f"  {words:{wide}}  {meaning}" for words, meaning in rows]
        parts.append("\n".join([command.usage, f"  {command.help}", *lines]))
    return "\n\n".join(parts) + "\n"


# ---- commands


@dataclass(frozen=True)
class Parameter:
    """An argument or an option of a command."""

    words: str
    default: str
    meaning: str


@dataclass(frozen=True)
class Command:
    """A command with its full name, such as ``fluffle site join``."""

    name: str
    help: str
    usage: str
    parameters: list[Parameter]


def commands() -> list[Command]:
    """Returns all commands, without groups of commands."""
    return [_command(name, command) for name, command in leaves()]


def leaves() -> Iterator[tuple[str, Any]]:
    """Typer's command objects by full name."""

    def below(name: str, command: Any) -> Iterator[tuple[str, Any]]:
        if hasattr(command, "commands"):
            for word, inner in command.commands.items():
                yield from below(f"{name} {word}", inner)
        else:
            yield name, command

    return below("fluffle", typer.main.get_command(app))


def commands_page() -> str:
    """Returns all commands with their arguments and options."""
    parts = [
        "# Every command",
        _OF_COMMANDS,
    ]
    for command in commands():
        rows = [(p.words, p.default, p.meaning) for p in command.parameters]
        parts += [f"## {command.name}", command.help, f"```text\n{command.usage}\n```"]
        parts += [_markdown_table(("", "default", "meaning"), rows)] if rows else []
    return "\n\n".join(parts) + "\n"


def _command(name: str, command: Any) -> Command:
    types = get_type_hints(command.callback.__wrapped__)  # typer's command has none
    shown = [p for p in command.params if not getattr(p, "hidden", False)]
    arguments = [_word(p, types) for p in shown if p.param_type_name == "argument"]
    options = ["[OPTIONS]"] if len(shown) > len(arguments) else []
    usage = " ".join([name, *arguments, *options])
    parameters = [_parameter(p, types) for p in shown]
    return Command(name, inspect.cleandoc(command.help or ""), usage, parameters)


def _parameter(p: Any, types: dict[str, Any]) -> Parameter:
    flag = bool(getattr(p, "is_flag", False))
    if p.param_type_name == "argument":
        words = f"`{_word(p, types)}`"
    elif flag:
        words = ", ".join(f"`{option}`" for option in (*p.opts, *p.secondary_opts))
    else:
        words = ", ".join(f"`{option} {_word(p, types)}`" for option in p.opts)
    meaning = " ".join((p.help or "").split())
    if p.envvar:
        meaning = f"{meaning.removesuffix('.')}. Variable: `{p.envvar}`."
    silent = flag or p.multiple or p.default is None or p.default == ""
    default = "" if silent else f"`{p.default}`"
    return Parameter(words, "*required*" if p.required else default, meaning)


def _word(p: Any, types: dict[str, Any]) -> str:
    """Returns the placeholder for the value of an option or argument."""
    kind = options(types[p.name])[0]
    many = get_origin(kind) is list
    kind = get_args(kind)[0] if many else kind
    said = {Path: "PATH", int: "NUMBER", float: "NUMBER", str: "TEXT"}.get(kind, "VALUE")
    named = p.metavar or (p.name.upper() if p.param_type_name == "argument" else said)
    return f"{named} …" if many and p.param_type_name == "argument" else str(named)


def _markdown_table(head: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    lines = [head, tuple("---" for _ in head), *rows]
    return "\n".join(
        "| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines
    )


#: The generated files in the repository, and the functions that return their content.
FILES = {
    "keys.toml": lambda: text_of(sections()),
    "commands.txt": commands_text,
    "python.md": public_names.page,
    "messages.schema.json": message_schema.text,
}

if __name__ == "__main__":
    for name, made in FILES.items():
        (FOLDER / name).write_text(made(), encoding="utf-8")
