"""Puts PyTorch's models into evaluation mode if an ``ArrayTask`` forgets ``model.eval()``.

In training mode, dropout and batch normalisation give other metrics than the saved model has. But
an evaluation may want that mode: to fine-tune, to measure statistics anew, or to sample with
dropout. So the first evaluation runs as it is written, and shows what the task does.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from fluffle.schemas import UserError
from fluffle.worker.tasks.global_generators import (
    Positions,
    has_torch,
    libraries_used_since,
    positions,
)
from fluffle.worker.tasks.shared_model import ONE_AT_A_TIME
from fluffle.worker.tasks.warn_once import WarnOnce

Metrics = dict[str, float]


class EvaluationMode:
    """Runs the evaluations of one task. All threads share this object."""

    def __init__(self, corrects: bool) -> None:
        self._watches = corrects
        #: The first evaluation, if it has shown that the later ones need a correction.
        self._first: _Watch | None = None
        self._warn = WarnOnce()

    def evaluated(self, evaluate: Callable[[], Metrics]) -> Metrics:
        """Returns the metrics of ``evaluate``, which may be called twice. Raises: UserError."""
        if not (self._watches and has_torch()):
            return evaluate()
        with ONE_AT_A_TIME:  # PyTorch's hooks belong to the process
            watch = _Watch(self._first)
            metrics = watch.run(evaluate)
            if self._first is None:
                watch, metrics = self._decide(watch, metrics, evaluate)
            self._tell(watch)
            return metrics

    def _decide(
        self, first: _Watch, metrics: Metrics, evaluate: Callable[[], Metrics]
    ) -> tuple[_Watch, Metrics]:
        """Decides about later evaluations. Returns the evaluation that counts, and its metrics."""
        layers = first.layers_in_training()
        if (layers or any(first.draws.values())) and not first.chooses_training:
            again = _Watch(first)
            with suppress(UserError):  # some models have other outputs in evaluation mode
                corrected = again.run(evaluate)
                if again.has_corrected and (layers or corrected != metrics):
                    self._first = first
                    return again, corrected
        # A model that the task keeps may be in training mode after its first training.
        self._watches = first.inherits_mode
        self._first = first if first.inherits_mode else None
        return first, metrics

    def _tell(self, watch: _Watch) -> None:
        if watch.has_corrected:
            self._warn(
                "evaluate() does not call model.eval(), so Fluffle turns training mode off, and "
                "the metrics are those of the saved model. Call model.eval() in evaluate(), or "
                "model.train() if you want training mode."
            )
        if layers := watch.layers_in_training():
            self._warn(
                f"evaluate() runs {' and '.join(layers)} in training mode, so its metrics are not "
                "those of the saved model. Call model.eval() in evaluate()."
            )


class _Watch:
    """Notes how one evaluation calls its models. A model is a module that no other module calls."""

    def __init__(self, first: _Watch | None) -> None:
        """first: the task's first evaluation. With None, this evaluation is not corrected."""
        self._torch = sys.modules["torch"]
        compiler = getattr(self._torch, "compiler", None)
        self._is_compiling = getattr(compiler, "is_dynamo_compiling", bool)  # since PyTorch 2.3
        self._thread = threading.get_ident()
        self._corrects = first is not None
        # Calls with gradients usually belong to a fine-tuning.
        self._corrects_gradients = first is not None and first._has_only_idle_gradients()
        self._model: Any = None
        self._switched: list[Any] = []
        self._positions: Positions = {}
        self._has_gradients = False
        self._uses_gradients = False
        self._sets_mode = False
        #: Whether each class of layers was in training mode at its last call.
        self._was_training: dict[str, bool] = {}
        #: Whether each class of models drew random numbers in training mode at its last call, as
        #: with ``functional.dropout``.
        self.draws: dict[str, bool] = {}
        self.chooses_training = False
        #: Whether a model was in evaluation mode before the evaluation had set any mode.
        self.inherits_mode = False
        self.has_corrected = False

    def run(self, evaluate: Callable[[], Metrics]) -> Metrics:
        """Returns the metrics of ``evaluate``."""
        hooks = self._torch.nn.modules.module
        try:
            with (
                self._noting_modes(),
                hooks.register_module_forward_pre_hook(self._before),
                hooks.register_module_forward_hook(self._after),
            ):
                return evaluate()
        finally:
            self._restore()

    def layers_in_training(self) -> list[str]:
        """Returns the classes of the layers whose last call was in training mode. Earlier calls
        may belong to a fine-tuning.
        """
        return sorted(name for name, training in self._was_training.items() if training)

    def _has_only_idle_gradients(self) -> bool:
        return self._has_gradients and not self._uses_gradients

    @contextmanager
    def _noting_modes(self) -> Iterator[None]:
        """New modules are in training mode, too, and PyTorch has no hook for ``train()``."""
        modules = self._torch.nn.Module
        train = modules.train

        def noted_train(module: Any, mode: bool = True) -> Any:
            if threading.get_ident() == self._thread:
                self._sets_mode = True
                self.chooses_training |= bool(mode)
            return train(module, mode)

        modules.train = noted_train
        try:
            yield
        finally:
            modules.train = train

    def _is_watching(self) -> bool:
        """The hooks also run in other threads, and ``torch.compile`` would trace them."""
        return not self._is_compiling() and threading.get_ident() == self._thread

    def _before(self, model: Any, inputs: object) -> None:
        if not self._is_watching() or self._model is not None:
            return
        layers = [layer for layer in model.modules() if _depends_on_mode(layer)]
        if not layers and next(model.parameters(), None) is None:
            return  # a loss or a transformation of images
        self._model = model
        if not _is_training(model):
            self.inherits_mode |= not self._sets_mode
        elif self._may_correct():
            self._switch(model)
        self._was_training |= {type(layer).__name__: False for layer in layers}
        self._was_training |= {type(layer).__name__: True for layer in layers if layer.training}
        self._positions = positions()

    def _after(self, model: Any, inputs: object, outputs: Any) -> None:
        if not self._is_watching() or model is not self._model:
            return
        has_drawn = bool(libraries_used_since(self._positions))
        self.draws[type(model).__name__] = has_drawn and _is_training(model)
        if self._torch.is_grad_enabled():
            self._note_gradients(outputs)
        self._restore()

    def _may_correct(self) -> bool:
        is_meant = self._torch.is_grad_enabled() and not self._corrects_gradients
        return self._corrects and not (self.chooses_training or is_meant)

    def _switch(self, model: Any) -> None:
        self.has_corrected = True
        self._switched = [layer for layer in model.modules() if _is_training(layer)]
        for layer in self._switched:
            layer.training = False

    def _restore(self) -> None:
        for layer in self._switched:
            layer.training = True
        self._model = None
        self._switched = []

    def _note_gradients(self, outputs: Any) -> None:
        def note_use(gradient: object) -> None:
            self._uses_gradients = True

        self._has_gradients = True
        if not isinstance(outputs, self._torch.Tensor):
            self._uses_gradients = True  # there is no hook that could show otherwise
        elif outputs.requires_grad:
            outputs.register_hook(note_use)


def _is_training(module: Any) -> bool:
    return bool(getattr(module, "training", False))  # a frozen script has no mode


def _depends_on_mode(layer: Any) -> bool:
    # Dropout layers call their rate p. Recurrent and attention layers call it dropout.
    rate = getattr(layer, "p" if "Dropout" in type(layer).__name__ else "dropout", 0.0)
    drops = isinstance(rate, float) and rate > 0
    return drops or bool(getattr(layer, "track_running_stats", False))
