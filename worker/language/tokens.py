"""Turns texts and chats into tokens, and marks the tokens that the loss counts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import describe
from fluffle.schemas import UserError
from fluffle.worker.language.columns import Chat


class Tokens(NamedTuple):
    """One example."""

    ids: NDArray[np.int32]
    #: Whether the loss counts each token.
    counts: NDArray[np.bool_]


def of_text(tokenizer: Any, text: str) -> Tokens:
    """Returns a text and the end token. The model learns all tokens after the first."""
    ids = np.array([*_open_ended(tokenizer, text), _end_of(tokenizer)], np.int32)
    return Tokens(ids, np.arange(len(ids)) > 0)


def to_classify(tokenizer: Any, text: str, max_length: int) -> tuple[Tokens, bool]:
    """Returns a text with the tokenizer's special tokens, and whether it was cut."""
    ids = tokenizer(text, verbose=False)["input_ids"]
    is_cut = len(ids) > max_length
    if is_cut:  # the tokenizer keeps the special token at the end
        ids = tokenizer(text, truncation=True, max_length=max_length)["input_ids"]
    return Tokens(np.array(ids, np.int32), np.ones(len(ids), bool)), is_cut


def of_chat(tokenizer: Any, chat: Chat) -> Iterator[Tokens]:
    """Yields a chat in which the assistant's answers count, each with its end token.

    Few templates mark the answers. So an answer is what its message adds to the text with which the
    model would be asked. If a template rewrites earlier messages, each answer is an example.
    Raises: UserError.
    """
    places = [i for i, one in enumerate(chat) if i and one["role"] == "assistant"]
    if not places:
        return
    if not tokenizer.chat_template:
        asked = prompt_ids(tokenizer, chat[:-1])
        answer = tokenizer(chat[-1]["content"], add_special_tokens=False, verbose=False)
        ids = np.array([*asked, *answer["input_ids"], _end_of(tokenizer)], np.int32)
        yield Tokens(ids, np.arange(len(ids)) >= len(asked))
        return
    questions = [_rendered(tokenizer, chat[:place], asks=True) for place in places]
    answered = [_rendered(tokenizer, chat[: place + 1], asks=False).rstrip() for place in places]
    if not all(map(str.startswith, answered, questions)):
        raise UserError(
            "with an answer, the chat template writes another beginning than without it, so the "
            "answer cannot be found. Pass a tokenizer= with another chat_template."
        )
    spans = [(len(asked), len(text)) for asked, text in zip(questions, answered, strict=True)]
    if all(map(answered[-1].startswith, answered)):
        yield _marked(tokenizer, answered[-1], spans)
    else:
        yield from (_marked(tokenizer, one, [at]) for one, at in zip(answered, spans, strict=True))


def prompt_ids(tokenizer: Any, prompt: Chat | str) -> list[int]:
    """Returns the tokens after which the model answers a chat, or continues a text."""
    if isinstance(prompt, str):
        return _open_ended(tokenizer, prompt)
    if not tokenizer.chat_template:
        return _open_ended(tokenizer, "".join(f"{one['content']}\n" for one in prompt))
    text = _rendered(tokenizer, prompt, asks=True)
    return [*tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]]


def end_tokens(tokenizer: Any) -> set[int]:
    """Returns the tokens with which the trained texts and answers end."""
    ends = {_end_of(tokenizer)}
    if tokenizer.chat_template:
        chat = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
        last = int(next(of_chat(tokenizer, chat)).ids[-1])
        ends |= {last} & tokenizer.added_tokens_decoder.keys()
    return ends


def _end_of(tokenizer: Any) -> int:
    if tokenizer.eos_token_id is None:
        raise UserError("the tokenizer has no end token. Pass a tokenizer= with an eos_token.")
    return int(tokenizer.eos_token_id)


def _open_ended(tokenizer: Any, text: str) -> list[int]:
    """Some tokenizers add a token at the beginning, and some also add the end token."""
    ids: list[int] = tokenizer(text, verbose=False)["input_ids"]
    return ids[:-1] if ids[-1:] == [tokenizer.eos_token_id] else ids


def _rendered(tokenizer: Any, chat: Chat, asks: bool) -> str:
    try:
        return str(tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=asks))
    except Exception as error:  # a template can raise any error
        raise UserError(f"the chat template refuses the chat: {describe(error, 200)}") from error


def _marked(tokenizer: Any, text: str, spans: list[tuple[int, int]]) -> Tokens:
    """Returns the text's tokens. Those count that overlap a span of characters."""
    if not tokenizer.is_fast:
        raise UserError("chats need a fast tokenizer, which knows where each token is in the text")
    found = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    starts, ends = np.array(found["offset_mapping"]).T
    counts = np.any([(ends > start) & (starts < end) for start, end in spans], axis=0)
    return Tokens(np.array(found["input_ids"], np.int32), counts)
