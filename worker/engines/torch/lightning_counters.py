"""Notices if a LightningModule reads a counter of the Trainer, which is 0 without a Trainer."""

import logging
from functools import partial

from torch import nn

from fluffle.base.logs import WarnOnce
from fluffle.worker.torch_internals import trainer_counters

REMEDY = (
    "Count in a buffer, which travels with the model: self.register_buffer('steps', "
    "torch.zeros(())) in __init__, and self.steps += self.training in training_step."
)
_warn = WarnOnce(logging.getLogger(__name__))


class Counters:
    """Answers for the counters of a trainer's private model. The user's classes stay unchanged."""

    def __init__(self, model: nn.Module) -> None:
        #: Only a trial sets another value, to see whether the loss depends on it.
        self.value = 0
        self.read: set[str] = set()
        for module in model.modules():
            kind = type(module)
            if own := {name: property(partial(self._get, name)) for name in trainer_counters(kind)}:
                module.__class__ = type(kind.__name__, (kind,), own)

    def _get(self, name: str, module: nn.Module) -> int:
        self.read.add(name)
        owner = type(module).__name__
        _warn(f"in {owner}, self.{name} is always 0, because there is no Trainer. {REMEDY}")
        return self.value
