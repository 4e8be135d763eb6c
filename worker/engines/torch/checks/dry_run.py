"""Tries a ``TorchTask`` on a few examples, so that a mistake is named before the run."""

import copy
import logging
import re
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from itertools import chain
from weakref import WeakSet, WeakValueDictionary

import numpy as np
import torch

from fluffle.base.global_random import temporary_seed
from fluffle.plugins.registry import error_line
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.checks.data_warnings import warn_without_model
from fluffle.worker.checks.labels import check_arrays
from fluffle.worker.checks.logger import log
from fluffle.worker.checks.metrics import check_metrics
from fluffle.worker.data.nested_arrays import named_leaves
from fluffle.worker.engines.torch.checks.left_out import check_gradient, check_unsent
from fluffle.worker.engines.torch.checks.metrics import try_metrics
from fluffle.worker.engines.torch.checks.outputs import (
    advice,
    check_order,
    check_targets,
    has_client_lists,
    warn_about_outputs,
    warn_about_targets,
)
from fluffle.worker.engines.torch.checks.task_summary import (
    check_label,
    log_label,
    log_training_step,
)
from fluffle.worker.engines.torch.contract.probe import TaskProbe
from fluffle.worker.engines.torch.data.batches import TorchBatch, given_targets
from fluffle.worker.engines.torch.data.held_out import stay_random
from fluffle.worker.engines.torch.device.error_hints import explain_gpu_errors
from fluffle.worker.engines.torch.device.memory import note_training
from fluffle.worker.engines.torch.device.selection import on_one_core
from fluffle.worker.engines.torch.lightning_counters import REMEDY
from fluffle.worker.engines.torch.model.peft_adapters import warning_of_base
from fluffle.worker.engines.torch.model.weights import ModuleWeights, new_model
from fluffle.worker.engines.torch.step.metric_meter import MetricMeter
from fluffle.worker.engines.torch.step.predictions import THRESHOLDS
from fluffle.worker.engines.torch.tensors import bytes_in, describe_value
from fluffle.worker.engines.torch.trainer import TorchTrainer
from fluffle.worker.metrics.accumulator import naming_examples
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import Task, examples_of, with_validation
from fluffle.worker.tasks.torch.data import LISTS_OF_CLIENTS, with_tensors
from fluffle.worker.tasks.torch.task import (
    TorchTask,
    has_collate,
    has_step,
    loaded_part,
    loading_of,
)
from fluffle.worker.type_aliases import Nested

#: The number of examples that are read twice. A random flip leaves fewer examples equal by chance.
_COMPARED = 16
#: The factor by which a trial moves the weights, and the share by which equal losses may differ.
_MOVED = 0.5
_ROUNDING = 1e-6
#: The share by which equal gradients may differ in float32, and with fewer bits.
_OF_GRADIENTS = 5e-3
_OF_COARSE_GRADIENTS = 5e-2
#: Values of Lightning's counters with which the loss must be that of 0.
_LATER = (1, 10, 1000, 1_000_003)
#: PyTorch's errors name dtypes in these words.
_OF_DTYPES = re.compile(r"\b(Double|double|Float|Long|Int|Short|Byte|Bool|LongTensor)\b")

#: The tasks that need no further trial in this process.
tried_tasks: WeakSet[Task] = WeakSet()


def try_out(plan: Plan, experiment: Experiment | None = None) -> None:
    """Try the training examples; with an experiment, also the test examples."""
    # On a busy machine, several threads would mostly wait for each other.
    with on_one_core(), explain_gpu_errors(), users_code(load_task(plan)):
        _try_parts(plan, experiment)


def try_once(plan: Plan) -> None:
    """Try the training examples, unless this process has tried the task."""
    if load_task(plan) not in tried_tasks:
        try_out(plan)


def _try_parts(plan: Plan, experiment: Experiment | None) -> None:
    trainer = _with_new_model(plan)
    task = trainer.task
    has_test = experiment is not None
    parts = ("dataset", "test") if has_test else ("dataset",)
    # A sweep warns only once. Workers do not repeat what was said before the run.
    is_first = has_test or not task.clients
    warns = log.isEnabledFor(logging.WARNING) and is_first
    for part in with_validation(task, parts):
        check_arrays(part, examples_of(task, part))
        probe = trainer.prepared(part, training=part == "dataset")
        with naming_examples(f"{part}():"):
            metrics, outputs = _try_batch(trainer, probe)
        if warns and part == parts[-1]:
            warn_about_outputs(probe, outputs)
            _warn_of_random_evaluations(trainer.prepared(part, training=False))
        if part == "test":
            with naming_examples("test():"):
                metrics |= try_metrics(trainer, warns)
            resolved = probe.objective.resolved
            is_yes_or_no = task.metrics is None and resolved.outputs_kind in THRESHOLDS
            check_metrics(metrics, experiment, task, resolved.ignored, is_yes_or_no)
        else:
            check_metrics(metrics, None)
    check_label(task)
    with temporary_seed(trainer.plan.seed):
        passes = [trainer.sampler.drawn()]
    has_inputs = all(loaded_part(task, part).items is None for part in parts)
    has_own = has_collate(task) or loading_of(task).test_collate
    if has_test and has_inputs and has_own and not loaded_part(task, "dataset").is_of_tensors:
        raise UserError(
            "collate has no effect, because the examples are arrays, which Fluffle cuts into "
            "batches itself. Pass a TensorDataset, or use augment or preprocess instead."
        )
    probe = trainer.prepared("dataset", training=True)
    repeats = _is_repeatable(trainer, probe, passes) if warns else False
    _try_again(trainer, probe, warns=repeats)
    disorder = check_order(trainer.prepared(parts[-1], training=False)) if is_first else None
    if warns:
        is_double = any(one.dtype == torch.float64 for one in trainer.model.parameters())
        rounds = not (probe.objective.has_step or is_double)
        warn_without_model(task, has_test, probe.objective.takes_classes, rounds)
        _warn_of_named_frozen(plan, trainer.weights)
        log_label(task)
        log_training_step(task, trainer.model)
        warn_about_targets(probe)
        if probe.size < plan.training.batch_size:
            _warn_of_micro_batches(probe)
        others = warning_of_base(trainer.model), trainer.sampler.warning(), disorder
        unused = trainer.sampler.unused_warning(passes)
        for line in filter(None, [*others, unused]):
            log.warning("%s", line)
    tried_tasks.add(load_task(plan))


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
        # On a GPU, a layer has new buffers.
        if id(tensor) in earlier or id(layers.get(key.rpartition(".")[0])) in earlier:
            raise UserError(
                f"model() returns the same weight {key} at each call, so one training would change "
                "the start of another. Make the layers in model(), or use copy.deepcopy."
            )
    return trainer


def _warn_of_micro_batches(probe: TaskProbe) -> None:
    """Warn if micro batches do not give the gradient of the whole batch."""
    objective = probe.objective
    is_open = objective.has_own_loss and loading_of(objective.task).batch_weight is None
    sizes = (one.element_size() for one in objective.model.parameters())
    is_coarse = objective.task.mixed_precision or min(sizes) < 4
    remedy = (
        f"State what the loss divides by, as in {probe.weight_example()}, "
        "or batch_weight='examples'."
    )
    share = probe.difference(of_gradients=True)
    if share is None and is_open:
        log.info(  # the task may well be right
            "Fluffle cannot check that micro batches give the gradient of the whole batch, because "
            f"the task draws random numbers or takes only some batches. {remedy}"
        )
    elif share and share > (_OF_COARSE_GRADIENTS if is_coarse else _OF_GRADIENTS):
        log.warning(
            f"with micro batches, a trial's gradient is {share:.0%} off that of the whole batch. "
            f"{remedy if is_open else 'Check batch_weight, if you have stated it.'} If the "
            "examples of a batch affect each other, remove training.micro_batch_size."
        )


def _warn_of_random_evaluations(probe: TaskProbe) -> None:
    """Warn if the transforms or the ``collate`` of trainings change evaluations at random."""
    task = probe.objective.task
    if probe.batches.part == "test" and stay_random(task):
        log.warning(
            "the random transforms of dataset() also change the validation examples. Pass your "
            "own as validation=, or move the transforms into augment."
        )
    made = set()
    is_shared = has_collate(task) and not loading_of(task).test_collate
    for seed in range(_COMPARED // 2 * is_shared):
        with temporary_seed(seed):
            made.add(hash(bytes_in(probe.batches.take(probe.indices, seeds_items=True)[:2])))
    if len(made) > 1:
        log.warning(
            "collate changes the test examples at random, as MixUp does. Give evaluations their "
            "own, as in test_collate=default_collate. If you want this, pass the same function."
        )


def _is_repeatable(trainer: TorchTrainer, probe: TaskProbe, passes: list[Indices]) -> bool:
    """Returns whether the seed decides what a training batch contains, and logs a line if not.

    passes: gets the sampler's passes, because further ones would advance its own generator.
    """
    indices = np.arange(_COMPARED, dtype=np.int32) % len(probe.batches)

    def inputs() -> object:
        with temporary_seed(trainer.plan.seed ^ 1):  # not the seed of the first pass
            passes.append(trainer.sampler.drawn())
        with temporary_seed(probe.seed):
            drawn = passes[-1].tobytes()
            batches = probe.batches.of(indices, len(probe.indices))
            return drawn, [bytes_in(trainer.task.augment(batch.x)) for _, batch in batches]

    repeats = inputs() == inputs()
    if not repeats:
        log.info(
            "the training examples, their sampler or their augmentation use a random generator of "
            "their own, so this run cannot be repeated exactly. Use the global generators, such "
            "as torch.rand_like."
        )
    return repeats


def _try_again(trainer: TorchTrainer, probe: TaskProbe, warns: bool) -> None:
    """Check that the loss depends on what it should. The trial moves the weights, because only then
    does an averaged teacher change.
    """
    task = trainer.task
    first = float(probe.result(_MOVED).loss.detach())
    trainer.weights.check_frozen()

    def differs(other: TaskProbe) -> bool:
        return abs(float(other.result(_MOVED).loss.detach()) - first) > _ROUNDING * abs(first)

    for value in _LATER if trainer.counters.read else ():
        trainer.counters.value = value
        if differs(probe):
            raise UserError(
                f"the loss depends on self.{' or self.'.join(sorted(trainer.counters.read))}, "
                f"which only Lightning's Trainer counts. {REMEDY}"
            )
    trainer.counters.value = 0
    if warns and has_step(task) and task.loss is not None:
        with suppress(Exception):  # the step needs its loss
            without = copy.copy(probe.objective)
            without.task = copy.copy(task)
            without.task.loss = None
            if not differs(replace(probe, objective=without)):
                log.warning("step() gives the same without self.loss. Call it, or remove loss.")
    if warns and probe.objective.has_step and differs(probe):
        log.warning(
            "step() gives another loss for the same weights and examples, so it keeps something "
            "outside the model, such as a teacher or a counter. Clients do not send this, and "
            "share it with the other clients of their process. Make it a layer or a buffer of the "
            "model."
        )


def _try_batch(trainer: TorchTrainer, probe: TaskProbe) -> tuple[dict[str, float], Nested]:
    """Try one batch. Returns the names of its metrics, as keys, and its outputs."""
    part, size = probe.batches.part, len(probe.indices)
    probe.reset(probe.training)
    unsent = trainer.weights.unsent()
    with temporary_seed(probe.seed), torch.set_grad_enabled(probe.training):
        batch = _trial_batch(probe)
        outputs = None
        try:
            with probe.objective.forward_pass(size):
                forward = probe.objective.forward(batch)
                outputs = forward.outputs
                check_targets(probe, outputs, batch)
                result = probe.objective.result_of(batch, forward)
        except UserError:
            raise
        except Exception as error:
            line = error_line(error, trainer.task).rstrip(".")
            _explain_dtypes(probe, batch, error)
            if probe.objective.has_step and not has_step(trainer.task):
                raise UserError(
                    f"the model's training_step fails: {line}. "
                    "If it needs self.trainer, give the task a loss= or a step= instead."
                ) from error
            if probe.objective.has_step and has_client_lists(batch):
                raise UserError(f"step() fails: {line}.{LISTS_OF_CLIENTS}") from error
            is_of_tensors = isinstance(error, RuntimeError | ValueError | IndexError | TypeError)
            if probe.objective.has_step or not is_of_tensors:
                raise
            raise UserError(
                f"{part}(): the model or the loss does not accept a batch of "
                f"{_describe_leaves(batch.x, 'x')} and {_describe_leaves(batch.y, 'y')}: "
                f"{line}.{advice(probe.objective, batch, outputs)}"
            ) from error
        if probe.training and result.loss.requires_grad:
            note_training(trainer.weights.parameters)
            try:
                result.loss.backward()
            except RuntimeError as error:
                _explain_dtypes(probe, batch, error)
                raise
    if probe.training:
        check_unsent(probe, trainer.weights, unsent)
        check_gradient(probe, trainer.weights, result)
    meter = MetricMeter(probe.objective, {})
    meter.add(size, result)
    return dict.fromkeys(meter.means, 0.0), result.outputs


def _trial_batch(probe: TaskProbe) -> TorchBatch:
    """Raises: UserError if an own ``collate`` fails with the lists of a Hugging Face data set."""
    try:
        return probe.batch()
    except (TypeError, AttributeError) as error:
        if with_tensors(probe.batches.items) is probe.batches.items:
            raise
        raise UserError(
            f"collate fails: {error_line(error, probe.objective.task).rstrip('.')}. If it needs "
            "tensors instead of lists, pass data.with_format('torch')."
        ) from error


def _explain_dtypes(probe: TaskProbe, batch: TorchBatch, error: Exception) -> None:
    """Raises: UserError if PyTorch has refused a dtype in a step."""
    if probe.objective.has_step and _OF_DTYPES.search(str(error)):
        raise UserError(
            f"the step fails: {error_line(error, probe.objective.task).rstrip('.')}. It gets "
            f"{_describe_leaves(batch.x, 'x')} and {_describe_leaves(given_targets(batch), 'y')}, "
            "as from a DataLoader. Convert the dtypes, as in x.float() and y.long()."
        ) from error


def _describe_leaves(values: object, name: str) -> str:
    return ", ".join(f"{own} {describe_value(value)}" for own, value in named_leaves(values, name))


def _warn_of_named_frozen(plan: Plan, weights: ModuleWeights) -> None:
    frozen = [key for key, name in weights.names.items() if weights.groups[name] == "freeze"]
    for group in ("send", "keep"):
        patterns = getattr(plan.weights, group, None) or ()
        if named := [key for key in frozen if any(fnmatchcase(key, one) for one in patterns)]:
            log.warning(
                f"weights.{group} names {named[0]}, but it has requires_grad = False, so it stays "
                "frozen. To let a strategy change it, name it in weights.receive."
            )
