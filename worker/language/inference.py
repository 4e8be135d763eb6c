"""Applies the model of a language task to new texts."""

import os
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.language import tokenisation
from fluffle.worker.language.chat_messages import Chat
from fluffle.worker.language.columns import check_columns, is_chat, text_at
from fluffle.worker.language.loss import classifier_inputs, inputs_of
from fluffle.worker.language.pretrained_model import padding_of, positions_of
from fluffle.worker.language.task import Material
from fluffle.worker.language.text_files import SUFFIXES, rows_of

#: The number of texts that a classifier gets at once.
_BATCH = 16


def generate_text(
    model: Any, material: Material, prompt: Any, as_question: bool | None, **options: Any
) -> Any:
    """As ``Run.generate``."""
    is_one = isinstance(prompt, str) or (prompt and is_chat(prompt))
    prompts = [prompt] if is_one else prompt
    if not isinstance(prompts, list | tuple) or not all(
        one and (isinstance(one, str) or is_chat(one)) for one in prompts
    ):
        raise UserError("generate takes a text, a list of messages, or a list of these")
    if any(isinstance(one, str) for one in prompts) and _is_question(material, as_question):
        prompts = [_question(one) if isinstance(one, str) else one for one in prompts]
    if options.get("return_dict_in_generate"):
        raise UserError("generate returns texts. For return_dict_in_generate, use run.model.")
    model = _to_device(model)
    answers = [_answer(model, material.tokenizer, one, options) for one in prompts]
    return answers[0] if is_one else answers


def _is_question(material: Material, as_question: bool | None) -> bool:
    if as_question is not None:
        return as_question
    try:
        return not material.columns.text
    except UserError as error:
        raise UserError(
            "without the data, it is not known whether the model answers or continues a text. Pass "
            f"as_question=True or False. ({error})"
        ) from error


def _question(text: str) -> Chat:
    return [{"role": "user", "content": text}]


def _answer(model: Any, tokenizer: Any, prompt: Chat | str, options: dict[str, Any]) -> Any:
    """Returns a text, or a list if the options ask for several."""
    import torch

    options = dict(options)
    variables = options.pop("chat_template_kwargs", {})
    ids = torch.tensor(
        [tokenisation.prompt_ids(tokenizer, prompt, **variables)], device=model.device
    )
    length = ids.shape[1]
    positions = positions_of(model.config)
    if length >= positions:
        raise UserError(f"the prompt has {length} tokens, but the model has room for {positions}")
    declared = np.ravel(model.generation_config.eos_token_id or []).tolist()
    usual = {
        "do_sample": False,
        "num_return_sequences": 1,
        "eos_token_id": sorted({*declared, *tokenisation.end_tokens(tokenizer)}),
        "pad_token_id": padding_of(tokenizer),
    }
    room = {"max_new_tokens": min(options["max_new_tokens"], positions - length)}
    mask = torch.ones_like(ids)
    whole = model.generate(input_ids=ids, attention_mask=mask, **usual | options | room)
    texts = [str(tokenizer.decode(one[length:], skip_special_tokens=True)) for one in whole]
    if not isinstance(prompt, str):
        texts = [text.strip() for text in texts]
    return texts if len(texts) > 1 else texts[0]


def classify_texts(model: Any, material: Material, given: Any) -> NDArray[np.float32]:
    """Returns a classifier's logits, for a list of texts or for data."""
    import torch

    tokenizer = material.tokenizer
    length = material.max_length
    texts = [
        tokenisation.tokenise_to_classify(tokenizer, one, length)[0]
        for one in _texts(material, given)
    ]
    model = _to_device(model)
    logits = []
    with torch.no_grad():
        for start in range(0, len(texts), _BATCH):
            batch = inputs_of(texts[start : start + _BATCH], padding_of(tokenizer))
            inputs = {key: tensor.to(model.device) for key, tensor in batch.items()}
            logits.append(
                model(**classifier_inputs(model, inputs)).logits.float().numpy(force=True)
            )
    return np.concatenate(logits)


def _texts(material: Material, given: Any) -> list[str]:
    if isinstance(given, list | tuple) and given and all(isinstance(one, str) for one in given):
        return [*given]
    if isinstance(given, str) and not given.lower().endswith(SUFFIXES):
        raise UserError("predict takes a list of texts, or a file. Put a single text in a list.")
    rows = rows_of(Path(given) if isinstance(given, str | os.PathLike) else given)
    column = str(material.columns.text)
    check_columns(rows, [column])
    return [text_at(rows, row, column) for row in range(len(rows.cells))]


def _to_device(model: Any) -> Any:
    import torch

    return model.to("cuda") if torch.cuda.is_available() else model
