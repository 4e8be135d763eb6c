"""Turns texts and chats into tokens, and marks the tokens that the loss counts.

Without a chat template, a line break separates a prompt from its answer. The model also learns the
token that ends each answer or text. If the template writes none, this is the token that begins the
next role, or the tokenizer's end token.
"""

import copy
from datetime import datetime
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import describe, printable
from fluffle.schemas import UserError
from fluffle.worker.language.chat_messages import Chat, is_answer
from fluffle.worker.language.earlier import earlier_date, is_earlier_run

#: This text shows where a template writes a part of a message.
_MARK = "fluffle0mark"
#: What a template gets as today, so that all days and sites give the same tokens. Llama 3.2's
#: template has this date as its default.
_TODAY = datetime(2024, 7, 26)
_OTHER_TEMPLATE = "Pass a tokenizer= with another chat_template"


class Tokens(NamedTuple):
    """One example."""

    ids: NDArray[np.int32]
    #: Whether the loss counts each token.
    counts: NDArray[np.bool_]


class _Answered(NamedTuple):
    """The text of a chat that ends with an answer."""

    text: str
    start: int
    #: What the template writes when it asks, but not before this answer.
    lacks: str = ""


def tokenise_text(tokenizer: Any, text: str) -> Tokens:
    """Returns a text and the end token. The model learns all tokens after the first."""
    ids = np.array([*_ids_without_end(tokenizer, text), _end_of(tokenizer)], np.int32)
    return Tokens(ids, np.arange(len(ids)) > 0)


def tokenise_to_classify(tokenizer: Any, text: str, max_length: int) -> tuple[Tokens, bool]:
    """Returns a text with the tokenizer's special tokens, and whether it was cut."""
    ids = tokenizer(text, verbose=False)["input_ids"]
    is_cut = len(ids) > max_length
    if is_cut:  # the tokenizer keeps the special token at the end
        ids = tokenizer(text, truncation=True, max_length=max_length)["input_ids"]
    return Tokens(np.array(ids, np.int32), np.ones(len(ids), bool)), is_cut


def tokenise_chat(tokenizer: Any, chat: Chat, tools: Any = None) -> tuple[list[Tokens], list[str]]:
    """Returns a chat in which the assistant's answers count, each with its end token. Also returns
    the opening, such as "<think>", of each answer that lacks the one with which the template asks.

    If a template rewrites earlier messages, each answer is an example.
    """
    places = [i for i, one in enumerate(chat) if i and is_answer(one)]
    if not places:
        return [], []
    if not tokenizer.chat_template:
        if tools or places != [len(chat) - 1] or any("tool_calls" in one for one in chat):
            raise UserError(f"this chat needs a chat template. {_OTHER_TEMPLATE}.")
        asked = prompt_ids(tokenizer, chat[:-1])
        answer = tokenizer(chat[-1]["content"], add_special_tokens=False, verbose=False)
        ids = np.array([*asked, *answer["input_ids"], _end_of(tokenizer)], np.int32)
        return [Tokens(ids, np.arange(len(ids)) >= len(asked))], []
    for before, place in zip([-1, *places], places, strict=False):
        _check_written(tokenizer, chat[: place + 1], tools, before + 1)
    answers = [_locate_answer(tokenizer, chat[: place + 1], tools) for place in places]
    whole = answers[-1].text
    spans = [(one.start, len(one.text)) for one in answers]
    if all(whole.startswith(one.text) for one in answers):
        found = [_tokenise_spans(tokenizer, whole, spans)]
    else:
        found = [
            _tokenise_spans(tokenizer, one.text, [at])
            for one, at in zip(answers, spans, strict=True)
        ]
    return found, [one.lacks for one in answers if one.lacks]


def _locate_answer(tokenizer: Any, chat: Chat, tools: Any) -> _Answered:
    """Few templates mark the answers. So an answer is what its message adds to the text with which
    the model would be asked.
    """
    question = _render_chat(tokenizer, chat[:-1], tools, asks=True)
    text = _render_chat(tokenizer, chat, tools).rstrip()
    found = _Answered(text, len(question))
    if not text.startswith(question):
        found = _locate_opened_answer(tokenizer, chat, tools, question, text)
    last = chat[-1]
    inside, closes, _ = last["content"].rpartition("</think>")
    thoughts = [last.get(key) for key in ("reasoning_content", "reasoning", "thinking")]
    thoughts.append(closes and inside.strip().removeprefix("<think>"))
    if any(one and str(one).strip() not in found.text[found.start :] for one in thoughts):
        raise UserError(f"the chat template leaves out an answer's reasoning. {_OTHER_TEMPLATE}.")
    if not (found.text.endswith(str(tokenizer.eos_token)) or is_earlier_run()):
        found = found._replace(text=found.text + _missing_end(tokenizer, chat, tools))
    return found


def _around_answer(tokenizer: Any, chat: Chat, tools: Any, *later: Any) -> tuple[str, str]:
    """Returns what the template writes before and after a plain answer in the last one's place."""
    marked = [*chat[:-1], {"role": "assistant", "content": _MARK}, *later]
    head, _, tail = _render_chat(tokenizer, marked, tools).rstrip().rpartition(_MARK)
    return head, tail


def _missing_end(tokenizer: Any, chat: Chat, tools: Any) -> str:
    """If a template writes nothing after an answer, the model must still learn to stop: with the
    special token of the next role, as in GLM, or else with the end token.
    """
    if _around_answer(tokenizer, chat, tools)[1]:
        return ""
    role = "tool" if "tool_calls" in chat[-1] else "user"
    _, tail = _around_answer(tokenizer, chat, tools, {"role": role, "content": "a"})
    markers = [one for one in tokenizer.get_added_vocab() if one.strip() and tail.startswith(one)]
    return str(max(markers, key=len) if markers else tokenizer.decode(_end_of(tokenizer)))


def _locate_opened_answer(
    tokenizer: Any, chat: Chat, tools: Any, question: str, text: str
) -> _Answered:
    """Some templates open the answer when they ask, as with "<think>"."""
    head, tail = _around_answer(tokenizer, chat, tools)
    if not (head and question.startswith(head) and text.startswith(head)):
        direct = _render_chat(tokenizer, chat[:-1], tools, asks=True, enable_thinking=False)
        if text.startswith(direct):
            return _Answered(text, len(direct), "reasoning")
        raise UserError(
            "with an answer, the chat template writes another beginning than without it, so the "
            f"answer cannot be found. {_OTHER_TEMPLATE}."
        )
    opening = question.removeprefix(head).strip()
    content = chat[-1]["content"].lstrip()
    if opening and content.startswith(opening) and "tool_calls" not in chat[-1]:
        return _Answered(question + content.removeprefix(opening).lstrip() + tail, len(question))
    return _Answered(text, len(head), opening)


def _check_written(tokenizer: Any, chat: Chat, tools: Any, first: int) -> None:
    """Templates skip what they do not know. Raises: UserError if this one skips the tools, or a
    part of the messages from the place ``first`` on.
    """
    parts: dict[str, str] = {}

    def mark(part: str) -> str:
        text = f"{_MARK}{len(parts)}x"
        parts[text] = part
        return text

    marked = copy.deepcopy(chat[first:])
    for message in marked:
        if message["content"].strip():
            role = printable(str(message["role"]), 40)
            beside = " beside tool_calls" * ("tool_calls" in message)
            message["content"] += mark(f"the content of the role {role!r}{beside}")
        for call in message.get("tool_calls", ()):
            call["function"]["name"] += mark("tool_calls")
    text = _render_chat(tokenizer, [*chat[:first], *marked], tools)
    skipped = [part for one, part in parts.items() if one not in text]
    if tools and text == _render_chat(tokenizer, [*chat[:first], *marked], None):
        skipped.append("the column of tools")
    if skipped:
        raise UserError(
            f"the chat template leaves out {skipped[0]}. {_OTHER_TEMPLATE}, or remove this part "
            "from the data."
        )


def prompt_ids(tokenizer: Any, prompt: Chat | str, **variables: Any) -> list[int]:
    """Returns the tokens after which the model answers a chat, or continues a text."""
    if isinstance(prompt, str):
        return _ids_without_end(tokenizer, prompt)
    if not tokenizer.chat_template:
        return _ids_without_end(tokenizer, "".join(f"{one['content']}\n" for one in prompt))
    text = _render_chat(tokenizer, prompt, None, asks=True, **variables)
    return [*tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]]


def end_tokens(tokenizer: Any) -> set[int]:
    """Returns the tokens with which the trained texts and answers end."""
    ends = {_end_of(tokenizer)}
    if tokenizer.chat_template:
        chat = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
        last = int(tokenise_chat(tokenizer, chat)[0][0].ids[-1])
        ends |= {last} & tokenizer.added_tokens_decoder.keys()
    return ends


def _end_of(tokenizer: Any) -> int:
    if tokenizer.eos_token_id is None:
        raise UserError("the tokenizer has no end token. Pass a tokenizer= with an eos_token.")
    return int(tokenizer.eos_token_id)


def _ids_without_end(tokenizer: Any, text: str) -> list[int]:
    """Some tokenizers add a token at the beginning, and some also add the end token."""
    ids: list[int] = tokenizer(text, verbose=False)["input_ids"]
    return ids[:-1] if ids[-1:] == [tokenizer.eos_token_id] else ids


def _render_chat(
    tokenizer: Any, chat: Chat, tools: Any, asks: bool = False, **variables: Any
) -> str:
    today = earlier_date() or _TODAY
    try:
        text = tokenizer.apply_chat_template(
            chat,
            tools=tools,
            tokenize=False,
            add_generation_prompt=asks,
            chat_template=_with_fixed_date(tokenizer.get_chat_template(tools=tools), today),
            **variables,
        )
    except Exception as error:  # a template can raise any error
        raise UserError(
            f"the chat template refuses the chat ({describe(error, 200)}). Correct the chat, or "
            "pass a tokenizer= with another chat_template."
        ) from error
    return str(text)


@lru_cache(maxsize=4)
def _with_fixed_date(template: str, today: datetime) -> str:
    """A template's variables must be data, so a macro takes the place of ``strftime_now``."""
    dates = {f"%{code}": today.strftime(f"%{code}") for code in "aAbBcdDeFHIjmMpSTxXyYzZ"}
    dates |= {"%-d": str(today.day), "%-m": str(today.month)}
    filters = "".join(f" | replace({code!r}, {text!r})" for code, text in dates.items())
    macro = "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}\n"
    return macro + template if "strftime_now" in template else template


def _tokenise_spans(tokenizer: Any, text: str, spans: list[tuple[int, int]]) -> Tokens:
    """Returns the text's tokens. Those count that overlap a span of characters."""
    if not tokenizer.is_fast:
        raise UserError("chats need a fast tokenizer, which knows where each token is in the text")
    found = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    starts, ends = np.array(found["offset_mapping"]).T
    counts = np.any([(ends > start) & (starts < end) for start, end in spans], axis=0)
    return Tokens(np.array(found["input_ids"], np.int32), counts)
