"""Tries a ``TorchTask`` on a few examples, so that a mistake is named before the run."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from itertools import chain
from weakref import WeakSet, WeakValueDictionary

import numpy as np
import torch
from torch import nn

from fluffle.base.errors import describe
from fluffle.base.generators import seeded
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.aliases import Nested
from fluffle.worker.checks.data_warnings import doubt_without_model
from fluffle.worker.checks.labels import check_arrays
from fluffle.worker.checks.metrics import check_metrics
from fluffle.worker.checks.missing_values import example_with
from fluffle.worker.checks.model_warnings import log
from fluffle.worker.data.structure import is_structured, leaves, named_leaves
from fluffle.worker.engines.torch.adapters import warning_of_base
from fluffle.worker.engines.torch.batches import TorchBatch
from fluffle.worker.engines.torch.earlier_form import warnings_of
from fluffle.worker.engines.torch.findings import trial_indices
from fluffle.worker.engines.torch.frozen import changed_frozen, keeping_frozen
from fluffle.worker.engines.torch.memory import note_training
from fluffle.worker.engines.torch.process import on_one_core
from fluffle.worker.engines.torch.tensors import view_of
from fluffle.worker.engines.torch.trainer import TorchTrainer
from fluffle.worker.engines.torch.try_metrics import try_metrics
from fluffle.worker.engines.torch.understood import check_label, tell_of_label, tell_of_way
from fluffle.worker.engines.torch.unused_loss import watching_loss
from fluffle.worker.engines.torch.weights import new_model
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.tasks.torch.task import TorchTask, has_collate, part_read

#: The number of examples that are read twice. A random flip leaves fewer examples equal by chance.
_COMPARED = 16
#: The factor by which a trial moves the weights, and the share by which equal losses may differ.
_MOVED = 0.5
_ROUNDING = 1e-6

#: The tasks that this process has tried.
_tried: WeakSet[Task] = WeakSet()


def check(plan: Plan, experiment: Experiment) -> None:
    """Check that PyTorch can train the task as the experiment says. Raises: UserError."""
    _try_out(plan, ("dataset", "test"), experiment)


def try_once(plan: Plan) -> None:
    """Try the training examples, unless this process has tried the task. Raises: UserError."""
    if load_task(plan) not in _tried:
        _try_out(plan, ("dataset",), None)


@on_one_core()  # on a busy machine, several threads would mostly wait for each other
def _try_out(plan: Plan, parts: Sequence[str], experiment: Experiment | None) -> None:
    trainer = _with_new_model(plan)
    task = trainer.task
    has_test = "test" in parts
    # A sweep warns only once. Workers do not repeat what was said before the run.
    warns = log.isEnabledFor(logging.WARNING) and (has_test or not task.clients)
    ways = []
    for part in parts:
        check_arrays(part, examples_of(task, part))
        with watching_loss(task) if warns and part == "dataset" else nullcontext():
            metrics = _try_batch(trainer, part)
        _warn_of_softmax(trainer, part)
        ways.append(trainer.objective.findings.way)
        if part == "test":
            metrics |= try_metrics(trainer, warns)
            check_metrics(metrics, experiment, task, trainer.objective.ignored)
        else:
            check_metrics(metrics, None)
    check_label(task)
    with seeded(trainer.plan.seed):
        trainer.order.drawn()
    has_inputs = all(part_read(task, part).items is None for part in parts)
    if has_test and has_inputs:
        _refuse_own_collate(task)
    if warns:
        doubt_without_model(task, has_test, has_inputs, trainer.objective.takes_classes)
        tell_of_label(task)
        tell_of_way(task, trainer.model, ways)
        for line in filter(None, [*warnings_of(task), warning_of_base(trainer.model)]):
            log.warning("%s", line)
    repeats = _warn_of_own_generator(trainer) if warns else False
    _try_again(trainer, warns=repeats)
    _tried.add(task)


def _with_new_model(plan: Plan) -> TorchTrainer:
    """Returns a trainer. Raises: UserError if two models of the task have a tensor in common."""
    task = load_task(plan)
    assert isinstance(task, TorchTask)
    model = new_model(task, plan.seed)
    # What only this model has is freed, so the process never holds two models.
    parts = chain(model.parameters(), model.buffers(), model.modules())
    earlier = WeakValueDictionary({id(part): part for part in parts})
    del model, parts
    trainer = TorchTrainer(plan)
    layers = dict(trainer.model.named_modules(remove_duplicate=False))
    for key, tensor in trainer.model.state_dict(keep_vars=True).items():
        # On a card, a layer has new buffers.
        if id(tensor) in earlier or id(layers.get(key.rpartition(".")[0])) in earlier:
            raise UserError(
                f"model() returns the same weight {key} at each call, so one training would change "
                "the start of another. Make the layers in model(), or use copy.deepcopy."
            )
    return trainer


def _refuse_own_collate(task: TorchTask) -> None:
    if has_collate(task) and not part_read(task, "dataset").is_of_tensors:
        raise UserError(
            "collate has no effect, because the examples are arrays, which Fluffle cuts into "
            "batches itself. Pass a TensorDataset, or use augment or preprocess instead."
        )


def _warn_of_own_generator(trainer: TorchTrainer) -> bool:
    """Warn if the seed does not decide what a training batch contains. Returns whether it does."""
    batches = trainer.prepared("dataset", training=True)
    indices = np.arange(_COMPARED, dtype=np.int32) % len(batches)
    size = len(trial_indices(trainer, "dataset", training=True))

    def inputs() -> list[bytes]:
        with seeded(trainer.plan.seed):
            drawn = trainer.order.drawn()
            made = [trainer.task.augment(batch.x) for _, batch in batches.of(indices, size)]
        tensors = [one for x in made for one in leaves(x) if isinstance(one, torch.Tensor)]
        return [drawn.tobytes(), *(view_of(one.to_dense()).tobytes() for one in tensors)]

    repeats = inputs() == inputs()
    if not repeats:
        log.warning(
            "the training examples, their sampler or their augmentation use a random generator of "
            "their own, so this run cannot be repeated exactly. Use the global generators, such "
            "as torch.rand_like."
        )
    return repeats


def _try_again(trainer: TorchTrainer, warns: bool) -> None:
    """An averaged teacher changes only once the other weights have moved. So this trial moves them.

    Raises: UserError if ``step`` then changes a frozen parameter.
    """
    batches = trainer.prepared("dataset", training=True)
    if not trainer.objective.has_step:
        return
    indices = trial_indices(trainer, "dataset", training=True)

    def loss() -> float:
        trainer.weights.load(trainer.weights.first)
        trainer.weights.set_mode(True)
        for parameter in trainer.weights.parameters:
            parameter.detach().mul_(_MOVED)
        with seeded(trainer.plan.seed), torch.enable_grad(), trainer.allowing(len(indices)):
            batch = batches.take(indices)
            batch = batch._replace(x=trainer.task.augment(batch.x))
            return float(trainer.loss_of(batch).detach())

    with keeping_frozen(trainer.model):
        first, second = loss(), loss()
    if warns and abs(first - second) > _ROUNDING * abs(first):
        log.warning(
            "step() gives another loss for the same weights and examples, so it keeps something "
            "outside the model, such as a teacher or a counter. Clients do not send this, and "
            "share it with the other clients of their process. Make it a layer or a buffer of the "
            "model."
        )


def _try_batch(trainer: TorchTrainer, part: str) -> dict[str, float]:
    """Compute the loss and the metrics of one batch. Returns the names of the metrics, as keys."""
    is_training = part == "dataset"
    batches = trainer.prepared(part, is_training)
    indices = trial_indices(trainer, part, is_training)
    before = {key: _checksum(one) for key, one in trainer.model.named_parameters()}
    with seeded(trainer.plan.seed), torch.set_grad_enabled(is_training):
        trainer.weights.set_mode(is_training)
        flags = _flags_of(trainer.model)
        batch = batches.take(indices)
        if is_training:
            batch = batch._replace(x=trainer.task.augment(batch.x))
        try:
            with trainer.allowing(len(indices)), trainer.objective.precision():
                outputs = trainer.objective.predict(batch)
                _check_outputs(trainer, part, outputs, batch)
                loss = trainer.objective.loss_of(batch, outputs)
        except Exception as error:
            if trainer.objective.findings.way.uses_training_step:
                raise UserError(
                    f"the model's training_step fails: "
                    f"{describe(error, 300)}. Compute the loss in step(model, batch)."
                ) from error
            is_of_tensors = isinstance(error, RuntimeError | ValueError | IndexError | TypeError)
            if isinstance(error, UserError) or trainer.objective.has_step or not is_of_tensors:
                raise
            raise UserError(
                f"{part}(): the model or the loss does not accept a batch of {_shown(batch.x, 'x')}"
                f" and {_shown(batch.y, 'y')}: {describe(error, 300)}{_advice(batch)}"
            ) from error
        if is_training:
            if not loss.requires_grad:
                raise UserError(
                    "the loss does not depend on a trainable weight. Do not call detach(), item() "
                    "or argmax() between the model and the loss."
                )
            note_training(trainer.weights.parameters)
            loss.backward()
            if all(parameter.grad is None for parameter in trainer.model.parameters()):
                raise UserError(
                    "the loss comes from another model than the one that clients train. In step(), "
                    "call the argument model. If you have replaced forward(), give torch_task a "
                    "function that makes the model."
                )
    _check_unchanged(trainer.model, before, flags)
    return dict.fromkeys(trainer.objective.measured(batch, len(indices), loss), 0.0)


def _advice(batch: TorchBatch) -> str:
    if isinstance(batch.x, Mapping) and "input_ids" in batch.x:
        return ". A model from transformers computes its own loss: return model(**batch) in step()."
    return ""


def _checksum(parameter: torch.Tensor) -> int:
    """A copy of each parameter would double the memory of a frozen model."""
    return zlib.crc32(view_of(parameter).ravel().view(np.uint8).data)


def _flags_of(model: nn.Module) -> dict[tuple[str, str], object]:
    """Returns the plain attributes that are truth values or numbers, by layer and name."""
    return {
        (path, name): value
        for path, module in model.named_modules()
        for name, value in vars(module).items()
        if isinstance(value, int)
    }


def _check_unchanged(
    model: nn.Module, before: dict[str, int], flags: dict[tuple[str, str], object]
) -> None:
    """Raises: UserError if a batch has changed a parameter in a way that a run cannot keep.

    before, flags: the parameters' checksums and ``_flags_of``, both from before the batch.
    """
    raised = [place for place, value in _flags_of(model).items() if value != flags.get(place)]
    for key, parameter in model.named_parameters():
        if _checksum(parameter) == before[key]:
            continue
        if not parameter.requires_grad:
            raise changed_frozen(key)
        for path, name in raised:
            if path == key.rpartition(".")[0]:
                raise UserError(
                    f"the model's first batch sets {key} and the attribute {name}. Clients do not "
                    f"send attributes, so each would set {key} again. Keep {name} in a buffer, "
                    "with register_buffer."
                )


def _check_outputs(trainer: TorchTrainer, part: str, outputs: Nested, batch: TorchBatch) -> None:
    """Check that the model has an output for each class. On a GPU, a wrong label would end the
    process. Raises: UserError.
    """
    task = trainer.task
    objective = trainer.objective
    y = examples_of(task, part).y
    if not (objective.takes_classes and isinstance(outputs, torch.Tensor)) or is_structured(y):
        return
    if outputs.ndim == 1 and isinstance(batch.y, torch.Tensor) and batch.y.numel() == 1:
        outputs = outputs[None]  # the model has squeezed a batch of one example
    if outputs.ndim < 2 or outputs.shape[1] == 1:
        raise UserError(
            "the model has one output, but the cross-entropy needs one for each class. For two "
            "classes use loss=nn.BCEWithLogitsLoss(), and for numbers loss=nn.MSELoss()."
        )
    labels = np.asarray(y)
    is_one_each = isinstance(batch.y, torch.Tensor) and batch.y.shape != outputs.shape
    if is_one_each and batch.y.is_floating_point():
        if (labels % 1 != 0).any() or (batch.y % 1 != 0).any():
            raise UserError(
                f"{part}(): the cross-entropy takes classes as whole numbers, but the targets have "
                "fractions. To learn numbers, use loss=nn.MSELoss()."
            )
    elif labels.dtype.kind not in "iu":
        return
    classes = outputs.shape[1]
    wrong = np.argwhere(((labels < 0) | (labels >= classes)) & (labels != objective.ignored))
    if len(wrong):
        where = example_with(task, part, int(wrong[0][0]), f"the label {labels[tuple(wrong[0])]}")
        layout = " PyTorch takes the classes from axis 1." if outputs.ndim > 2 else ""
        raise UserError(
            f"{where}, but the model has {classes} outputs, so labels must be 0 to "
            f"{classes - 1}.{layout}"
        )


def _warn_of_softmax(trainer: TorchTrainer, part: str) -> None:
    """Warn if the model returns probabilities, to which the loss applies a second softmax."""
    outputs = trainer.objective.outputs
    if part != "test" or not (trainer.objective.takes_logits and isinstance(outputs, torch.Tensor)):
        return
    if (outputs >= 0).all() and ((outputs.sum(1) - 1).abs() < 1e-4).all():
        log.warning(
            "the model returns probabilities, but the cross-entropy takes logits, so it will learn "
            "slowly. Remove the softmax at the end of the model."
        )


def _shown(values: object, name: str) -> str:
    """Returns the dtype and the shape of each tensor."""
    return ", ".join(
        f"{own} {str(value.dtype).removeprefix('torch.')}{list(value.shape)}"
        if isinstance(value, torch.Tensor)
        else f"{own} ({type(value).__name__})"
        for own, value in named_leaves(values, name)
    )
