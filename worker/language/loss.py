"""The batches, the loss and the perplexity of a language task."""

from __future__ import annotations

import inspect
from typing import Any

import numpy as np

from fluffle.worker.language.tokens import Tokens

#: The target that PyTorch's cross-entropy leaves out.
_IGNORED = -100


def inputs_of(texts: list[Tokens], padding: int) -> dict[str, Any]:
    """Returns the model's arguments for these texts, which are padded at their ends."""
    return {
        "input_ids": _padded([one.ids for one in texts], padding),
        "attention_mask": _padded([np.ones_like(one.ids) for one in texts], 0),
    }


def labels_of(texts: list[Tokens]) -> Any:
    """Returns the tokens that count, as Transformers takes its ``labels``."""
    return _padded([np.where(one.counts, one.ids, _IGNORED) for one in texts], _IGNORED)


def _padded(rows: list[Any], value: int) -> Any:
    import torch

    tensors = [torch.tensor(row, dtype=torch.int64) for row in rows]
    return torch.nn.utils.rnn.pad_sequence(tensors, batch_first=True, padding_value=value)


def loss_by_token(model: Any, batch: dict[str, Any]) -> Any:
    """Returns the mean cross-entropy of the tokens that count."""
    from torch.nn.functional import cross_entropy, pad

    inputs = {key: value for key, value in batch.items() if key != "labels"}
    targets = pad(batch["labels"][:, 1:], (0, 1), value=_IGNORED)
    inner = getattr(model, "get_base_model", lambda: model)()
    if "logits_to_keep" in inspect.signature(inner.forward).parameters:
        # The logits need more memory than all else, and those of the prompts are not used.
        places = (targets != _IGNORED).any(0).nonzero()[:, 0]
        inputs["logits_to_keep"] = places
        targets = targets[:, places]
    logits = model(**inputs, use_cache=False).logits
    return cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


class Perplexity:
    """The exponential of the mean loss of all tokens. It needs only the batches' losses."""

    def __init__(self) -> None:
        self._sum = 0.0
        self._tokens = 0

    def update(self, outputs: Any, y: Any) -> None:
        """Add a batch. outputs: its ``loss_by_token``."""
        count = int((y[:, 1:] != _IGNORED).sum())
        self._sum += float(outputs) * count
        self._tokens += count

    def compute(self) -> float:
        """Returns the perplexity."""
        with np.errstate(over="ignore"):
            return float(np.exp(self._sum / self._tokens))
