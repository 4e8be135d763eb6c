"""Says which columns have the texts, and takes their cells."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.files.sheets import same_name
from fluffle.worker.language.rows import Rows

Chat = list[dict[str, Any]]

#: The columns that need no argument. A prompt may have a second column.
_PAIRS = (
    ("prompt", "answer", None),
    ("prompt", "completion", None),
    ("prompt", "response", None),
    ("question", "answer", "context"),
    ("instruction", "output", "input"),
    ("instruction", "response", "context"),
)
_WAYS = "text=…, or prompt=… and answer=…, or messages=…, or text=… and label=…"


@dataclass(frozen=True)
class Columns:
    """The arguments of ``language_task`` that name the columns to learn from."""

    text: str | None = None
    label: str | None = None
    prompt: tuple[str, ...] = ()
    answer: str | None = None
    messages: str | None = None

    def __post_init__(self) -> None:
        forms = [[], ["text"], ["text", "label"], ["prompt", "answer"], ["messages"]]
        if [*self.arguments] not in forms:
            raise UserError(f"{self} does not say what to learn. Name the columns with {_WAYS}.")

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments that are set."""
        given = {key: value for key, value in asdict(self).items() if value}
        if self.prompt:
            given["prompt"] = self.prompt[0] if len(self.prompt) == 1 else [*self.prompt]
        return given

    @property
    def names(self) -> list[str]:
        """The names of all columns."""
        return [*filter(None, (self.text, self.label, *self.prompt, self.answer, self.messages))]

    def __str__(self) -> str:
        return ", ".join(f"{key}={value!r}" for key, value in self.arguments.items())


def columns_in(rows: Rows, others: list[str]) -> Columns:
    """Returns the columns that have well-known names. others: columns that are no labels.

    Raises: UserError unless there is exactly one way to read the rows.
    """
    has = {same_name(str(name)): name for name in rows.columns}
    ways = [Columns(messages=has["messages"])] if "messages" in has else []
    for prompt, answer, more in _PAIRS:
        if prompt in has and answer in has:
            prompts = (has[prompt], has[more]) if more in has else (has[prompt],)
            ways.append(Columns(prompt=prompts, answer=has[answer]))
    if "text" in has:
        label = None if has.get("label") in others else has.get("label")
        ways.append(Columns(text=has["text"], label=label))
    if not ways:
        raise UserError(f"{_listed(rows)}. Name those to learn from, with {_WAYS}.")
    if len(ways) > 1:
        choices = "; or ".join(map(str, ways))
        raise UserError(f"{rows.source} can be read in several ways. Add {choices}")
    return ways[0]


def check_columns(rows: Rows, names: list[str]) -> None:
    """Raises: UserError if the rows lack one of these columns."""
    known = rows.columns
    for name in names:
        if name not in known:
            raise UserError(f"{_listed(rows)}, but no column {name!r}")


def _listed(rows: Rows) -> str:
    return f"{rows.source} has the columns {printable(', '.join(map(str, rows.columns)), 300)}"


def text_at(rows: Rows, row: int, column: str) -> str:
    """Returns a cell as a text; "" for an empty one. Raises: UserError."""
    cell = rows.cells[row].get(column)
    if isinstance(cell, list | Mapping | bytes):
        remedy = f" If these are chats, write messages={column!r}." * isinstance(cell, list)
        raise rows.refusal(row, f"{column} is a {type(cell).__name__}, not a text.{remedy}")
    return "" if cell is None or not str(cell).strip() else str(cell)


def name_at(rows: Rows, row: int, column: str) -> str:
    """Returns a cell that names a client or a class. Raises: UserError if it is empty."""
    name = text_at(rows, row, column).strip()
    if name and column in rows.classes:
        name = rows.classes[column][int(name)] if int(name) >= 0 else ""
    if not name:
        raise rows.refusal(row, f"{column} is empty. Fill it, or remove the row.")
    return name


def chat_at(rows: Rows, row: int, columns: Columns) -> Chat:
    """Returns a row's messages, or its prompt and its answer as messages. Raises: UserError."""
    if columns.answer:
        parts = filter(None, (text_at(rows, row, column) for column in columns.prompt))
        prompt = "\n\n".join(parts)
        answer = text_at(rows, row, columns.answer)
        chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
        return chat if prompt and answer else []
    cell = _as_list(rows.cells[row].get(str(columns.messages)))
    if not is_chat(cell):
        raise rows.refusal(
            row, f'{columns.messages} must be a list of {{"role": "user", "content": "…"}}'
        )
    # Parquet gives each message the keys of all messages.
    return [{key: value for key, value in one.items() if value is not None} for one in cell]


def _as_list(cell: Any) -> Any:
    """A data frame has a list as an array, and a CSV file as JSON."""
    if isinstance(cell, str):
        with suppress(json.JSONDecodeError):
            return json.loads(cell)
    return cell.tolist() if hasattr(cell, "tolist") else cell or []


def is_chat(given: Any) -> bool:
    """Returns whether this is a list of messages."""
    return isinstance(given, list) and all(
        isinstance(one, Mapping) and "role" in one and (one.keys() & {"content", "tool_calls"})
        for one in given
    )
