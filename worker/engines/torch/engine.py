"""The PyTorch engine as the registry knows it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import Experiment, Plan, Tensors
from fluffle.schemas.metadata.provenance import TaskFingerprint
from fluffle.schemas.tensors import FROZEN, RECEIVED
from fluffle.worker.checks.clients import check_clients
from fluffle.worker.engines.interface import IMPORTING, Engine, wrong_framework_error
from fluffle.worker.engines.model_files import names_adapter
from fluffle.worker.engines.nvidia_driver import older_torch
from fluffle.worker.tasks.named_arrays import STATE_DICT_FILES, own_arrays
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import Task
from fluffle.worker.tasks.torch.task import check_torch
from fluffle.worker.training.interface import InitialWeights

if TYPE_CHECKING:
    from torch import nn

    from fluffle.worker.engines.torch.trainer import TorchTrainer


class TorchEngine(Engine):
    """Trains the model of a ``TorchTask``, one client at a time in each process."""

    name = "torch"
    title = "PyTorch"
    extra = "torch"
    idle_trainers = 0  # nothing is compiled, so a new trainer costs little
    suffix = ".safetensors"
    may_use_tensorflow = False
    needs_own_process = True  # all threads would share PyTorch's random generator

    def check_installed(self) -> None:
        check_torch()

    def check_process(self) -> None:
        """Any process can use this engine, whichever backend its Keras has."""

    def gpu_name(self) -> str | None:
        with IMPORTING:
            from fluffle.worker.engines.torch.device.selection import gpu_name
        return gpu_name()

    def why_no_gpu(self) -> str:
        import torch

        if torch.version.hip is not None:
            return f"PyTorch cannot use ROCm {torch.version.hip}. Check AMD's driver."
        if torch.version.cuda is None:
            return "this build of PyTorch has no CUDA. Install a build with CUDA from pytorch.org."
        return f"PyTorch cannot use CUDA {torch.version.cuda}. Check NVIDIA's driver."

    def cuda_version(self) -> int | None:
        import torch

        return None if torch.version.cuda is None else int(torch.version.cuda.partition(".")[0])

    def architectures(self) -> list[str]:
        import torch

        return [*torch.cuda.get_arch_list()]

    def other_build(self, cuda: int, capability: int) -> str:
        older = older_torch(cuda, capability)
        return f"pip install '{older}'" if older else ""

    def try_kernels(self, convolves: bool) -> None:
        import torch

        from fluffle.worker.engines.torch.device.selection import device

        x = torch.ones(8, 8, dtype=torch.float32, device=device())
        x = ((x * x) @ x).softmax(1)
        if convolves:
            x = torch.conv2d(x.view(1, 1, 8, 8), x.new_ones(2, 1, 3, 3))
        x.cpu()

    def free_models(self) -> int:
        from fluffle.worker.engines.torch.device.memory import free_unused, model_bytes

        free_unused()
        return model_bytes()

    def trainings_per_gpu(self) -> int | None:
        from fluffle.worker.engines.torch.device.memory import trainings_per_gpu

        return trainings_per_gpu()

    def check(self, task: Task, experiment: Experiment) -> None:
        from fluffle.worker.engines.torch.checks import dry_run
        from fluffle.worker.engines.torch.device import memory

        plan = Plan.of(experiment, "delta", code=task.code_dir)
        dry_run.try_out(plan, experiment)
        memory.free_unused()
        check_clients(task, experiment)

    def make_trainer(self, plan: Plan) -> TorchTrainer:
        with IMPORTING:
            from fluffle.worker.engines.torch.device.error_hints import explain_gpu_errors
            from fluffle.worker.engines.torch.dp_sgd import TorchDpSgdTrainer
            from fluffle.worker.engines.torch.trainer import TorchTrainer
        with explain_gpu_errors(), users_code(load_task(plan)):
            return TorchDpSgdTrainer(plan) if plan.dp_sgd else TorchTrainer(plan)

    def trial(self, plan: Plan) -> TaskFingerprint | None:
        from fluffle.worker.engines.torch.checks.task_fingerprint import trial_of
        from fluffle.worker.engines.torch.device.memory import free_unused

        trial = None
        # The task has passed its checks, and may fail only because of the trial's weights.
        with suppress(Exception):
            trial = trial_of(self.make_trainer(plan))
        free_unused()  # other processes may train
        return trial

    def skip_trial(self, task: Task) -> None:
        with IMPORTING:
            from fluffle.worker.engines.torch.checks import dry_run
        dry_run.tried_tasks.add(task)

    def make_tried_trainer(self, plan: Plan) -> TorchTrainer:
        with IMPORTING:
            from fluffle.worker.engines.torch.checks import dry_run
        dry_run.try_once(plan)
        return self.make_trainer(plan)

    def model(self, plan: Plan, weights: Tensors, state: Tensors | None = None) -> nn.Module:
        """Returns the task's model with the weights of a version, on the CPU, in evaluation mode.

        state: the state of a client, for this client's own model.
        """
        from fluffle.worker.engines.torch.model.files import load_weights

        return load_weights(plan, weights, state).model

    def predict(self, model: nn.Module, task: Task | None, x: NDArray[np.float32]) -> Any:
        from fluffle.worker.engines.torch.model.inference import outputs_of

        assert task is not None
        return outputs_of(model, task, x)

    def with_preprocess(self, model: nn.Module, preprocess: Callable[[Any], Any]) -> nn.Module:
        from fluffle.worker.engines.torch.model.inference import WithPreprocess

        return WithPreprocess(model, preprocess).eval()

    def refusing_calls(self, model: nn.Module, refuse: Callable[..., NoReturn]) -> nn.Module:
        model.forward = refuse
        return model

    def save(self, model: nn.Module, plan: Plan, path: Path) -> None:
        """Write the model's ``state_dict`` as a safetensors file. Raises: UserError, OSError."""
        from fluffle.worker.engines.torch.model.files import save

        save(model.state_dict(), path)

    def save_trained(
        self, plan: Plan, weights: Tensors, state: Tensors | None, folder: Path, prefix: str = ""
    ) -> Path:
        from fluffle.worker.engines.torch.model.files import load_weights, save_trained

        return save_trained(load_weights(plan, weights, state), state, folder, prefix)

    def save_adapter(self, plan: Plan, weights: Tensors, state: Tensors | None, path: Path) -> None:
        from fluffle.worker.engines.torch.model.files import load_weights, save_adapter

        save_adapter(load_weights(plan, weights, state), state, path)

    def confusion(self, model: None, plan: Plan, weights: Tensors) -> NDArray[np.int64] | None:
        return self.make_trainer(plan).confusion(weights)

    def initial(self, plan: Plan, path: Path) -> InitialWeights:
        if path.suffix not in STATE_DICT_FILES and not names_adapter(path):
            raise wrong_framework_error(plan, path, "a state_dict (.safetensors or .pt)")
        return _from_state_dict(plan, path)

    def initial_of_arrays(self, plan: Plan, arrays: Mapping[str, Any]) -> InitialWeights:
        if not any(str(name).startswith("trainable/") for name in arrays):
            return _from_state_dict(plan, arrays)
        if any(name.startswith((FROZEN, RECEIVED)) for name in arrays):
            return super().initial_of_arrays(plan, arrays)
        # The version of a run with a whole model. This run may freeze or keep a part of it.
        return _from_state_dict(plan, own_arrays(arrays))


def _from_state_dict(plan: Plan, source: Path | Mapping[str, Any]) -> InitialWeights:
    from fluffle.worker.engines.torch.model.files import initial_from_file

    with users_code(load_task(plan)):
        return initial_from_file(plan, source)
