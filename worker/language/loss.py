"""The batches, the loss and the perplexity of a language task.

Like Transformers' ``Trainer``, Fluffle minimises the loss that the model returns, including further
terms such as a router's load-balancing loss. Evaluations report only the cross-entropy.
"""

from typing import Any

import numpy as np

from fluffle.base.signatures import signature_of
from fluffle.worker.language.earlier import is_earlier_run
from fluffle.worker.language.tokenisation import Tokens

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


def counted_labels(batch: dict[str, Any]) -> Any:
    """Returns the number of texts or tokens by which the batch's loss divides."""
    labels = batch["labels"]
    return len(labels) if labels.ndim == 1 else (labels[:, 1:] != _IGNORED).sum()


def loss_and_logits(model: Any, batch: dict[str, Any]) -> tuple[Any, Any]:
    """Training follows the model's own loss. An evaluation takes only the cross-entropy, because
    further terms, such as the balance of a router, depend on the batches and are no perplexity.
    """
    from torch.nn.functional import cross_entropy, pad
    from transformers import MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING

    continues = batch["labels"].ndim > 1
    inputs = _causal_inputs(model, batch) if continues else classifier_inputs(model, batch)
    # The decoder of a model such as BART does not shift its labels, and would learn to copy.
    is_half = continues and type(model.config) in MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING
    if model.training and not (is_half or is_earlier_run()):
        outputs = model(**inputs)
        return outputs.loss, outputs.logits
    labels = inputs.pop("labels")
    targets = pad(labels[:, 1:], (0, 1), value=_IGNORED) if continues else labels
    logits = model(**inputs).logits.float()
    return cross_entropy(logits.flatten(0, -2), targets.flatten()), logits


def classifier_inputs(model: Any, batch: dict[str, Any]) -> dict[str, Any]:
    """Moves the padding before the texts if the head reads the last position, as XLNet's does.

    The tokenizer's ``padding_side`` cannot decide this. It is often "left" for generation, and a
    model such as GPT-2 would then give a text other positions in each batch.
    """
    if getattr(model.config, "summary_type", None) != "last":
        return dict(batch)
    order = batch["attention_mask"].argsort(dim=1, stable=True)
    return batch | {key: batch[key].gather(1, order) for key in ("input_ids", "attention_mask")}


def _causal_inputs(model: Any, batch: dict[str, Any]) -> dict[str, Any]:
    """The logits need more memory than all else, and those before the first answer are not used."""
    inputs = batch | {"use_cache": False}
    inner = getattr(model, "get_base_model", lambda: model)()
    if "logits_to_keep" in signature_of(inner.forward).parameters:
        first = int((batch["labels"][:, 1:] != _IGNORED).any(0).nonzero()[0])
        labels = batch["labels"][:, first:].contiguous()
        inputs |= {"labels": labels, "logits_to_keep": labels.shape[1]}
    return inputs


class Perplexity:
    """The exponential of the mean loss of all tokens. It needs only the batches' losses."""

    def __init__(self) -> None:
        self._sum = 0.0
        self._tokens = 0

    def update(self, outputs: Any, y: Any) -> None:
        """Add a batch. outputs: its loss."""
        count = int((y[:, 1:] != _IGNORED).sum())
        self._sum += float(outputs) * count
        self._tokens += count

    def compute(self) -> float:
        """Returns the perplexity."""
        with np.errstate(over="ignore"):
            return float(np.exp(self._sum / self._tokens))
