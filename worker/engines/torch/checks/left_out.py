"""Finds what a plain loop would train or keep, but a run would leave out."""

from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.worker.checks.other_weights import check_inside
from fluffle.worker.engines.torch.contract.probe import TaskProbe
from fluffle.worker.engines.torch.model.weights import ModuleWeights
from fluffle.worker.engines.torch.step.forward_and_loss import StepResult
from fluffle.worker.engines.torch.tensors import describe_value, graph_of, sources_of, view_of


def check_gradient(probe: TaskProbe, weights: ModuleWeights, result: StepResult) -> None:
    """Check that the gradient of a trial batch has all losses, and reaches only the model."""
    is_trained = any(one.grad is not None for one in weights.parameters)
    own = {*map(id, weights.parameters), *sources_of(result.batch)}
    if others := {key: one for key, one in sources_of(result.loss).items() if key not in own}:
        # What each step makes anew is no weight, nor is an input by which it differentiates.
        inputs = {key for key, one in others.items() if not isinstance(one, torch.nn.Parameter)}
        used: dict[int, Any] = {}
        hooks = [others[key].register_hook(partial(used.__setitem__, key)) for key in inputs]
        again = sources_of(probe.result().loss).keys() - used.keys()
        for hook in hooks:
            hook.remove()
        names = (f"a tensor {describe_value(others[key])}" for key in others if key in again)
        check_inside(names, "requires_grad = False")
    if not is_trained:
        raise UserError(
            "the loss does not depend on a trainable weight. Do not call detach(), item() or "
            "argmax() between the model and the loss."
        )
    outputs = result.forward.outputs
    is_number = probe.objective.has_step and getattr(outputs, "shape", None) == ()
    if is_number and outputs.grad_fn and outputs.grad_fn not in graph_of(result.loss):
        raise UserError("the step returns two losses. Return their sum, or detach() the second.")


def check_unsent(probe: TaskProbe, weights: ModuleWeights, before: dict[str, Any]) -> None:
    """Check what a training batch has changed beside the ``state_dict``: a flag of a layer that
    has initialised itself, or statistics for evaluations. before: ``unsent()`` of a new model.
    """

    def evaluated() -> torch.Tensor:
        weights.set_mode(training=False)
        with temporary_seed(probe.seed), torch.no_grad():
            return probe.objective.result(probe.batch(), len(probe.indices)).loss

    trained = weights.changed_since(before)
    flags = {key.rpartition(".")[0]: key for key, one in trained.items() if isinstance(one, int)}
    for (name, key), weight in zip(weights.keys.items(), weights.parameters, strict=False):
        flag = flags.get(key.rpartition(".")[0])
        if flag and not np.array_equal(view_of(weight), weights.first[name]):
            raise UserError(
                f"the model's first batch sets {key} and the attribute {flag}. Clients do not "
                f"send attributes, so each would set {key} again. Keep {flag} in a buffer, "
                "with register_buffer."
            )
    lost = [key for key, one in trained.items() if torch.is_tensor(one)]
    is_needed = False
    with suppress(Exception):  # an evaluation need not take the training examples
        if lost:
            loss = evaluated()
            weights.restore_unsent(before)
            is_needed = not evaluated().allclose(loss, equal_nan=True)
    # Evaluations change a hidden state, too.
    if is_needed and not any(map(torch.is_tensor, weights.changed_since(before).values())):
        raise UserError(
            f"training changes {lost[0]}, and evaluations use it, but it is not in the state_dict, "
            "so clients would not send it. Keep it in a buffer, with register_buffer."
        )
