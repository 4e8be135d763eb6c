"""Says which columns have the texts, and takes their cells.

The columns ``input`` and ``context`` are appended to the prompt, and ``system`` and ``tools`` are
passed to the chat template. The model does not learn to produce a message that has ``"weight": 0``.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from itertools import product
from typing import Any, NamedTuple

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.files.table_formats.sheet import column_key
from fluffle.worker.language.chat_messages import Chat, as_list, chat_of, has_messages, is_answer
from fluffle.worker.language.text_files import TextRows

#: The columns that need no argument.
_MESSAGES = ("messages", "conversations", "conversation")
_PROMPTS = ("prompt", "question", "instruction")
_AFTER_PROMPT = ("input", "context")
_ANSWERS = ("answer", "completion", "response", "output")
_SYSTEM = ("system", "system prompt")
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


def columns_in(rows: TextRows, others: list[str]) -> Columns:
    """Returns the columns that have well-known names. others: columns with another use.

    Raises: UserError unless there is exactly one way to read the rows.
    """
    has = {column_key(str(name)): name for name in rows.columns}
    ways = [Columns(messages=has[name]) for name in _MESSAGES if name in has]
    more = [has[name] for name in _AFTER_PROMPT if name in has and has[name] not in others]
    for prompt, answer in product(_PROMPTS, _ANSWERS):
        if prompt in has and answer in has:
            ways.append(Columns(prompt=(has[prompt], *more), answer=has[answer]))
    if "text" in has:
        label = None if has.get("label") in others else has.get("label")
        ways.append(Columns(text=has["text"], label=label))
    if not ways and {"chosen", "rejected"} <= has.keys():
        raise UserError(
            f"{rows.source} has pairs for preference tuning (DPO), which needs your own step= in "
            "fl.torch_task. To learn only the chosen answers, pass prompt=… and answer='chosen'."
        )
    if not ways:
        raise UserError(f"{_listed(rows)}. Name those to learn from, with {_WAYS}.")
    if len(ways) > 1:
        choices = "; or ".join(map(str, ways))
        raise UserError(f"{rows.source} can be read in several ways. Add {choices}")
    return ways[0]


class ChatColumns(NamedTuple):
    """The columns that belong to a chat, beside its messages."""

    system: str | None = None
    tools: str | None = None


def chat_columns_in(rows: TextRows, used: list[str]) -> ChatColumns:
    """Returns those of the well-known columns that have no other use."""
    has = {column_key(str(name)): name for name in rows.columns if name not in used}
    return ChatColumns(next((has[name] for name in _SYSTEM if name in has), None), has.get("tools"))


def check_columns(rows: TextRows, names: list[str]) -> None:
    """Raises: UserError if the rows lack one of these columns."""
    known = rows.columns
    for name in names:
        if name not in known:
            raise UserError(f"{_listed(rows)}, but no column {name!r}")


def _listed(rows: TextRows) -> str:
    return f"{rows.source} has the columns {printable(', '.join(map(str, rows.columns)), 300)}"


def text_at(rows: TextRows, row: int, column: str) -> str:
    """Returns a cell as a text; "" for an empty one."""
    cell = rows.cells[row].get(column)
    if isinstance(cell, list | Mapping | bytes):
        remedy = f" If these are chats, write messages={column!r}." * has_messages(cell)
        raise rows.refusal(row, f"{column} is a {type(cell).__name__}, not a text.{remedy}")
    return "" if cell is None or not str(cell).strip() else str(cell)


def name_at(rows: TextRows, row: int, column: str) -> str:
    """Returns a cell that names a client or a class. Raises: UserError if it is empty."""
    name = text_at(rows, row, column).strip()
    if name and column in rows.classes:
        name = rows.classes[column][int(name)] if int(name) >= 0 else ""
    if not name:
        raise rows.refusal(row, f"{column} is empty. Fill it, or remove the row.")
    return name


def chat_at(rows: TextRows, row: int, columns: Columns, system: str | None) -> Chat:
    """Returns a row's messages; none if its prompt or an answer is empty.

    system: the column with the system's message.
    """
    if columns.answer:
        prompt = _messages_at(rows, row, columns.prompt, "user")
        answer = _messages_at(rows, row, (columns.answer,), "assistant")
        given = [{**one, "weight": 0} for one in prompt] + answer if prompt and answer else []
    else:
        given = as_list(rows.cells[row].get(str(columns.messages))) or []
    if not has_messages(given):
        raise rows.refusal(
            row, f'{columns.messages} must be a list of {{"role": "user", "content": "…"}}'
        )
    try:
        chat = chat_of(given)
    except UserError as error:
        raise rows.refusal(row, str(error)) from None
    if any(is_answer(one) and not (one["content"].strip() or "tool_calls" in one) for one in chat):
        return []
    said = text_at(rows, row, system) if system and chat else ""
    if said and chat[0]["role"] != "system":
        return [{"role": "system", "content": said}, *chat]
    if said and chat[0]["content"] != said:
        raise rows.refusal(row, f"the chat has another system message than {system}. Remove one.")
    return chat


def _messages_at(rows: TextRows, row: int, columns: tuple[str, ...], role: str) -> list[Any]:
    """A prompt or an answer is a text, or a list of messages as in TRL's data."""
    cell = as_list(rows.cells[row].get(columns[0]))
    # An answer in JSON may look like messages.
    is_text = isinstance(rows.cells[row].get(columns[0]), str) and not (cell and is_chat(cell))
    if has_messages(cell) and not is_text:
        return [*cell, *(_messages_at(rows, row, columns[1:], role) if columns[1:] else ())]
    text = "\n\n".join(filter(None, (text_at(rows, row, column) for column in columns)))
    return [{"role": role, "content": text}] if text else []


def tools_at(rows: TextRows, row: int, column: str | None) -> list[Any] | None:
    """Returns the descriptions of the tools that a chat may call."""
    tools = as_list(rows.cells[row].get(column)) if column else None
    if tools and not (isinstance(tools, list) and all(isinstance(one, dict) for one in tools)):
        raise rows.refusal(row, f"{column} must be a list of the tools' JSON schemas")
    return tools or None


def is_chat(given: Any) -> bool:
    """Returns whether this is a list of messages."""
    return isinstance(given, list) and all(
        isinstance(one, Mapping) and "role" in one and (one.keys() & {"content", "tool_calls"})
        for one in given
    )
