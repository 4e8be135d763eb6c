"""DP-SGD on PyTorch: with ``torch.func.vmap`` if the task allows it, or else row by row."""

import warnings
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.data import default_collate

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import Plan, Tensors
from fluffle.schemas.tensors import Array
from fluffle.worker.data.nested_arrays import map_structure
from fluffle.worker.data.reading_context import is_at_site
from fluffle.worker.engines.torch.data.batches import Collated, TorchBatch, TorchBatches
from fluffle.worker.engines.torch.device.selection import device, on_one_core
from fluffle.worker.engines.torch.device.transfers import copy_to_device
from fluffle.worker.engines.torch.ghost_clipping import (
    ByCall,
    GhostGradients,
    LinearCalls,
    count_lines,
    find_ghosts,
)
from fluffle.worker.engines.torch.index_checks import checked_indices
from fluffle.worker.engines.torch.step.algorithm_calls import AlgorithmCalls
from fluffle.worker.engines.torch.step.forward_and_loss import BATCH_NORMS, Objective
from fluffle.worker.engines.torch.trainer import TorchTrainer
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.torch.task import TorchTask, has_collate, loaded_part, loading_of
from fluffle.worker.torch_internals import has_hooks
from fluffle.worker.training.algorithms.base import Given
from fluffle.worker.training.dp_sgd.checks import changed_weight, one_class, unsupported
from fluffle.worker.training.dp_sgd.trainer import BLANK, NORM_MARGIN, DpSgdTrainer, made_up
from fluffle.worker.training.interface import Job, Stop, TrainingResult
from fluffle.worker.training.seeds import Purpose


class TorchDpSgdTrainer(DpSgdTrainer, TorchTrainer):
    """Trains a ``TorchTask`` with DP-SGD. It takes the task as it is stated, because the trials of
    ``contract`` would let some patients decide about the loss of all.
    """

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        self._is_on_gpu = device().type != "cpu"
        self.weights.set_mode(training=True)
        _check_model(self._as_stated)
        self._row_loss = _RowLoss(self._as_stated)
        names = {id(weight): name for name, weight in self._row_loss.named_parameters()}
        self._names = [names[id(weight)] for weight in self._parameters]
        self._vectorises = False
        #: The outputs of the weights that have ghost clipping.
        self._ghosts: ByCall = {}

    @cached_property
    def _examples(self) -> TorchBatches:
        return TorchBatches(self.task, "dataset", device(), self.model)

    def check_data_source(self) -> None:
        loading = loading_of(self.task)
        has_own_batches = loading.sampler is not None or loading.drop_last
        if has_own_batches or loaded_part(self.task, "dataset").loader:
            raise unsupported(
                "a DataLoader, a sampler or drop_last, because it draws the batches itself",
                "Pass only the Dataset of the training examples",
            )
        super().check_data_source()

    def guarded(self) -> AbstractContextManager[object]:
        return checked_indices()

    def measure(
        self, over_all: Mapping[str, Any], weights: Tensors, part: str, indices: Indices
    ) -> dict[str, float]:
        with self.guarded() if is_at_site() else nullcontext():  # a site trains afterwards
            return super().measure(over_all, weights, part, indices)

    def prepare_steps(self) -> None:
        if self._blank_works is not None:
            return
        with on_one_core(), temporary_seed(self.plan.seed), torch.enable_grad():
            self.weights.reset(training=True)
            row = self._working_row()
            self.weights.check_frozen()
            for name, array in self.weights.read().items():
                first = self.weights.first[name]
                if array is not first and array.tobytes() != first.tobytes():
                    raise changed_weight(self.weights.keys[name])
            # vmap gets copies of the weights, which have no hooks.
            if not (has_collate(self.task) or any(map(has_hooks, self._parameters))):
                with suppress(Exception):
                    self._use_ghosts(row)
                if not self._vectorises:
                    with suppress(Exception):  # vmap lacks recurrent layers, and branches on values
                        self._use_vmap(row, {}, self._rows_at_once)
            self._try_gradients()

    def _use_ghosts(self, row: int) -> None:
        """Use ghost clipping from now on, if it suits a weight. Raises: as ``_use_vmap``."""
        self._forget_rows()
        with self.guarded():
            loss_of_row = partial(self._row_loss.forward, self._row(row))
            ghosts, activations = find_ghosts(self._parameters, loss_of_row)
        values = [*self._sizes]
        for place, outputs in ghosts.items():
            values[place] = count_lines(outputs) * sum(self._parameters[place].shape)
        if ghosts:
            self._use_vmap(row, ghosts, self._fitting_rows(sum(values), activations))

    def _use_vmap(self, row: int, ghosts: ByCall, at_once: int) -> None:
        """Use vmap from now on, if several rows fit. Raises: the error of a trial with this row."""
        if at_once > 1:
            self._vectorised(np.array([row, row], np.int32), np.arange(2, dtype=np.int32), ghosts)
            self._vectorises, self._ghosts, self._rows_at_once = True, ghosts, at_once

    def _working_row(self) -> int:
        """Returns a row that has gone through the model, unless all tried rows fail."""
        for row in map(int, [*self._trial_rows, BLANK]):
            with suppress(Exception):
                self._differentiate(row)
                break
        return row

    @cached_property
    def _blank(self) -> TorchBatch:
        """Only a patient's item can tell the shapes of a ``Dataset``."""
        *others, last = self._trial_rows[:, None]
        for rows in others:
            with suppress(Exception):
                return _made_up_batch(self._examples.take(rows))
        return _made_up_batch(self._examples.take(last))

    def _train(
        self, job: Job, stop: Stop | None, whole: Tensors, given: Given, purpose: Purpose
    ) -> TrainingResult:
        whole = self._checked(whole)
        self._context = self._contexts(whole, given, {})(AlgorithmCalls(self._as_stated, 0))
        self._optimizer.begin(job, purpose, None)
        of_layers = int(job.streams(self.plan.seed).generator(purpose).integers(2**63))
        with temporary_seed(of_layers), torch.enable_grad(), users_code(self.task):
            self.prepare_steps()
            self.weights.prepare(whole, training=True)
            count = self._run_steps(job, stop)
        trained = {k: v for k, v in self.weights.read().items() if k.startswith("trainable/")}
        return TrainingResult(whole | trained, count, {}, state=self._optimizer.kept(purpose))

    def _gradients(self, rows: Indices, owners: Indices) -> list[Any]:
        count = int(owners[-1]) + 1
        if self._vectorises:
            try:
                return self._vectorised(rows, owners, self._ghosts)
            except Exception:  # these items may differ in shape
                if count > self._fitting_rows(sum(self._sizes)):
                    raise  # then each patient comes alone
        sums = [torch.zeros(count, n, dtype=torch.float32, device=device()) for n in self._sizes]
        for row, owner in zip(rows, owners, strict=True):
            self._differentiate(row)
            for total, weight in zip(sums, self._parameters, strict=True):
                if weight.grad is not None:
                    total[owner].add_(weight.grad.to_dense().flatten())
        return sums

    def _row(self, row: int) -> TorchBatch:
        """``collate`` and ``augment`` get single rows, because they may pad or mix a batch."""
        rows = np.array([row], np.int32)
        batch = _made_up_batch(self._blank, rows) if row <= BLANK else self._examples.take(rows)
        return self._augmented(1, batch)[1]

    def _forget_rows(self) -> None:
        """A layer may keep a state, which must not reach another patient."""
        self.weights.forget_batches()
        self.weights.set_mode(training=True)

    def _differentiate(self, row: int) -> None:
        self._forget_rows()
        self._optimizer.clear()
        with self.guarded():
            loss = self._row_loss(self._row(row))
        loss.backward()

    def _vectorised(self, rows: Indices, owners: Indices, ghosts: ByCall) -> list[Any]:
        whole, inputs, of_outputs = self._map_rows(rows, ghosts)
        counts, places = np.bincount(owners).tolist(), _moved(owners)
        found: dict[int, Tensor | GhostGradients] = {}
        for i, gradients in whole.items():
            g = gradients.reshape(len(rows), self._sizes[i]).float().contiguous()
            if len(counts) < len(rows):
                g = g.new_zeros(len(counts), g.shape[1]).index_add_(0, places, g)
            found[i] = g
        for i in ghosts:
            found[i] = GhostGradients.of_calls(inputs[i], of_outputs[i], counts, places)
        return [found[i] for i in range(len(found))]

    def _map_rows(self, rows: Indices, ghosts: ByCall) -> tuple[dict[int, Tensor], ByCall, ByCall]:
        """Returns for each row: the gradients of the weights without ghost clipping, and the inputs
        and the gradients of the outputs of the others.
        """
        self._forget_rows()
        batches: list[Any]
        are_arrays = self._examples.items is None and type(self.task).augment is TorchTask.augment
        if are_arrays and rows[0] > BLANK:
            batches = [self._examples.take(rows)]
            stacked = [map_structure(lambda t: t[:, None], one) for one in _parts(batches[0])]
        else:
            with self.guarded():
                batches = [*map(self._row, rows)]
            stacked = default_collate([*map(_parts, batches)])

        def loss(weights: dict[int, Tensor], zeros: ByCall, x: Any, y: Any, given: Any) -> Any:
            batch = TorchBatch(x, y, collated=Collated(given, batches[0].collated.label, None, y))
            named = {self._names[i]: weight for i, weight in weights.items()}
            calls = LinearCalls({i: self._parameters[i] for i in ghosts}, zeros)
            with self.guarded(), calls if ghosts else nullcontext():
                return torch.func.functional_call(self._row_loss, named, (batch,)), calls.inputs

        copies = {i: p.detach() for i, p in enumerate(self._parameters) if i not in ghosts}
        of_row = partial(torch.func.grad_and_value(loss, (0, 1), has_aux=True), copies, ghosts)
        # vmap warns of operations that it runs in a loop. Fused attention is one only on the way
        # back, where all rows would get the dropout of the first. A model may insist on it.
        with sdpa_kernel(SDPBackend.MATH), warnings.catch_warnings(action="ignore"):
            warnings.filterwarnings("error", ".*attention_backward")
            mapped = torch.func.vmap(of_row, randomness="different")(*stacked)
        (whole, of_outputs), (losses, inputs) = mapped
        if losses.requires_grad:  # as with a list of weights that the model keeps
            raise RuntimeError("the loss uses a weight whose gradient vmap does not find")
        return whole, inputs, of_outputs

    def _add_clipped(
        self, sums: list[Tensor], gradients: list[Any], least: Array
    ) -> tuple[list[Tensor], Tensor]:
        of_weights = [g.norm(dim=1) if isinstance(g, Tensor) else g.norms() for g in gradients]
        norms = torch.stack(of_weights).norm(dim=0)
        factors = 1 / torch.maximum(_moved(least), norms + NORM_MARGIN)
        factors = torch.where(norms.isfinite(), factors, 0.0)
        if self._is_on_gpu or not norms.isfinite().all():  # the check would wait for a GPU
            gradients = [g.nan_to_num_() for g in gradients]
        for total, g in zip(sums, gradients, strict=True):
            if isinstance(g, Tensor):
                total.addmv_(g.T, factors)
            else:
                g.add_to(total, factors)
        return sums, norms

    def _concatenated(self, vectors: list[Tensor]) -> Array:
        return np.asarray(torch.cat(vectors).numpy(force=True))

    def _on_device(self, vector: Array) -> list[Tensor]:
        return list(_moved(vector).split(self._sizes))

    def _use_rate(self, rate: float, version: int) -> None:
        self._optimizer.use_rate(rate, version)

    def _descend(self, sums: list[Tensor], factor: float) -> None:
        for weight, total in zip(self._parameters, sums, strict=True):
            weight.grad = (total * factor).view(weight.shape).to(weight.dtype)
        self._optimizer.apply(partial(self._adjust_gradients, self._context))

    @contextmanager
    def _other_weights(self, values: list[Tensor]) -> Iterator[None]:
        def assign(tensors: list[Tensor]) -> None:
            for weight, one in zip(self._parameters, tensors, strict=True):
                weight.detach().copy_(one.reshape(weight.shape))

        before = [weight.detach().clone() for weight in self._parameters]
        assign(values)
        try:
            with on_one_core(), temporary_seed(self.plan.seed), torch.enable_grad():
                yield
        finally:
            assign(before)

    def _labels_are_targets(self) -> bool:
        """A step that counts its own targets may have a label only for the partition."""
        stated = loading_of(self.task)
        counts_targets = self._as_stated.has_step and callable(stated.batch_weight)
        return not counts_targets or stated.label is None or stated.outputs == "classes"

    def _check_outputs(self) -> None:
        shape = None
        self.weights.reset(training=False)
        with on_one_core(), torch.no_grad(), suppress(Exception):  # a model need not take zeros
            shape = self._as_stated.result(_made_up_batch(self._blank), 1).outputs.shape
        if self._as_stated.takes_classes and shape and shape[1:2] in ((), (1,)):
            raise one_class("nn.BCEWithLogitsLoss()")

    def _converts_targets(self) -> bool:
        return not (self._as_stated.has_own_loss or self._as_stated.is_loss(nn.MultiMarginLoss))

    def _trial_loss(self, rows: Indices) -> float:
        self.weights.reset(training=False)
        with on_one_core(), torch.no_grad(), suppress(Exception):  # items may differ in shape
            if rows[0] <= BLANK:
                batch = _made_up_batch(self._blank, rows)
            else:
                batch = self._examples.take(rows, seeds_items=True)
            return float(self._as_stated.result(batch, len(rows)).loss)
        return np.nan


class _RowLoss(nn.Module):  # type: ignore[misc, unused-ignore]
    """The task's loss as a module, in which ``functional_call`` can replace the weights."""

    def __init__(self, objective: Objective) -> None:
        super().__init__()
        self.model = objective.model
        self._objective = objective

    def forward(self, batch: TorchBatch) -> Tensor:
        return self._objective.result(batch, 1).loss


def _parts(batch: Any) -> list[Any]:
    return [batch.x, batch.y, batch.collated.given]


def _made_up_batch(batch: TorchBatch, rows: Indices | None = None) -> TorchBatch:
    """Returns these rows in the form of a batch of one row. Default: the blank row."""
    assert batch.collated is not None
    x, y, given = _made_up_like(_parts(batch), rows)
    return TorchBatch(x, y, collated=Collated(given, batch.collated.label, None, y))


def _made_up_like(part: Any, rows: Indices | None) -> Any:
    """Raises: TypeError if it has other things than tensors, such as a patient's texts."""
    if isinstance(part, Mapping):
        return {key: _made_up_like(one, rows) for key, one in part.items()}
    if isinstance(part, list | tuple):
        return getattr(part, "_make", type(part))(_made_up_like(one, rows) for one in part)
    if part is None or rows is None:
        return None if part is None else torch.zeros_like(part)
    return torch.from_numpy(made_up(rows, part.shape[1:])).to(part)


def _moved(array: Array) -> Tensor:
    return copy_to_device(torch.from_numpy(array), device(), None)


def _check_model(objective: Objective) -> None:
    if objective.task.mixed_precision == "float16":
        raise unsupported("the loss scaling of float16", "Set mixed_precision='bfloat16'")
    loss: Any = objective.task.loss
    has_classes = isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss)
    if has_classes and loss.weight is not None and loss.reduction == "mean":
        raise unsupported("a loss that divides by its batch's weights", "Give it reduction='none'")
    for name, layer in objective.model.named_modules():
        if type(layer).__module__.startswith("opacus.grad_sample."):
            raise unsupported(
                f"Opacus's {type(layer).__name__}, because Fluffle clips the gradients itself",
                "Pass a model that Opacus has not wrapped",
            )
        if isinstance(layer, BATCH_NORMS) and (layer.training or layer.running_mean is None):
            raise unsupported(
                f"batch normalisation (the layer named {name!r}), which mixes patients",
                "Use GroupNorm or LayerNorm, or name its running statistics in weights.freeze",
            )
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
            raise unsupported(
                f"max_norm (in the layer named {name!r}), which shows the used rows", "Remove it"
            )
