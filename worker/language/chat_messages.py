"""Makes a row's chat, in the form that the chat templates of Transformers take."""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from fluffle.base.errors import printable
from fluffle.schemas import UserError

#: A message with the weight 0 is only context, as in OpenAI's files.
Chat = list[dict[str, Any]]

_ROLES_OF_SHAREGPT = {
    "human": "user",
    "user": "user",
    "gpt": "assistant",
    "assistant": "assistant",
    "system": "system",
}


def as_list(cell: Any) -> Any:
    """A CSV file has a list as JSON."""
    if isinstance(cell, str) and cell.lstrip().startswith("["):
        with suppress(json.JSONDecodeError):
            return json.loads(cell)
    return cell


def has_messages(cell: Any) -> bool:
    """Returns whether this is a list of messages, with roles or in the form of ShareGPT."""
    return isinstance(cell, list) and all(
        isinstance(one, Mapping) and (one.keys() & {"role", "from"}) for one in cell
    )


def chat_of(messages: list[Mapping[str, Any]]) -> Chat:
    """Returns a copy in which each message has a role and a text."""
    return [_message(one, f"message {number}") for number, one in enumerate(messages, 1)]


def is_answer(message: Mapping[str, Any]) -> bool:
    """Returns whether the model should learn this message."""
    return bool(message["role"] == "assistant" and message.get("weight", 1))


def _message(given: Mapping[str, Any], name: str) -> dict[str, Any]:
    message = {key: value for key, value in given.items() if value is not None}
    if "role" not in message:
        speaker = str(message.pop("from", None))
        if speaker not in _ROLES_OF_SHAREGPT:
            raise UserError(
                f"{name} is from {printable(speaker, 40)!r}, not from human, gpt or system. Write "
                "it with a role and a content."
            )
        message |= {"role": _ROLES_OF_SHAREGPT[speaker], "content": message.pop("value", None)}
    if message.get("weight", 1) not in (0, 1):
        raise UserError(f"the weight of {name} must be 0 or 1")
    if "function_call" in message:
        raise UserError(f"{name} has a function_call. Chat templates take it as tool_calls.")
    if calls := message.pop("tool_calls", None):
        message["tool_calls"] = _calls(as_list(calls), name)
    elif message.get("content") is None:
        raise UserError(f"{name} has no content. Fill it, or remove the message.")
    return message | {"content": _text(message.get("content", ""), name)}


def _text(content: Any, name: str) -> str:
    """OpenAI's files may have a text in parts."""
    if not isinstance(content, list | Mapping):
        return str(content)
    if not all(isinstance(part, Mapping) and isinstance(part.get("text"), str) for part in content):
        raise UserError(f"the content of {name} must be a text")
    return "".join(part["text"] for part in content)


def _calls(calls: Any, name: str) -> list[dict[str, Any]]:
    """OpenAI's files have the arguments as JSON, which a template would quote a second time."""
    found = []
    try:
        for call in calls:
            whole = call if "function" in call else {"function": call}
            arguments = whole["function"].get("arguments") or {}
            function = {
                "name": str(whole["function"]["name"]),
                "arguments": json.loads(arguments) if isinstance(arguments, str) else arguments,
            }
            found.append({"type": "function", **whole, "function": function})
    except AttributeError, KeyError, TypeError, ValueError:
        raise UserError(
            f"the tool_calls of {name} must be a list of "
            '{"function": {"name": "…", "arguments": {…}}}'
        ) from None
    return found
