"""What Fluffle needs from an engine. Other code asks an engine's object, and never compares names.

The registry imports the classes of all engines, so these classes import their libraries only
inside methods.
"""

from __future__ import annotations

import importlib.util
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from fluffle.base.command_lines import install_command
from fluffle.schemas import UserError
from fluffle.schemas.tables.training import DEFAULT_ENGINE, ENGINES_WITH_LANES
from fluffle.worker.engines.model_files import TRAINED
from fluffle.worker.tasks.named_arrays import to_user_arrays, write_npz
from fluffle.worker.training.interface import InitialWeights, LocalTrainer

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from fluffle.schemas import Experiment, Plan, Tensors
    from fluffle.schemas.metadata.provenance import TaskFingerprint
    from fluffle.worker.tasks.task import Task

#: The environment variable that names the engine. Processes need this variable if they start before
#: they know their run.
ENGINE = "FLUFFLE_ENGINE"

#: With this lock, only the first thread that needs an engine imports it, and all other threads
#: wait.
IMPORTING = threading.Lock()

#: Why a task whose examples Fluffle does not hold cannot train a number of steps.
STEPS_NEED_EXAMPLES = (
    "training.steps needs a Keras model with examples in memory. Set training.epochs instead."
)


class Engine(ABC):
    """Makes trainers with one framework, and builds, saves and reads its models."""

    #: The value of ``training.engine``, and the name of the framework's package.
    name: ClassVar[str]
    #: The name in sentences.
    title: ClassVar[str]
    #: The extra of Fluffle that installs the engine.
    extra: ClassVar[str]
    #: How many unused trainers a sweep keeps for its next run.
    idle_trainers: ClassVar[int]
    #: The ending of the files that ``save`` writes.
    suffix: ClassVar[str]
    #: Whether the engine chooses the device. If not, the task's own code chooses it.
    chooses_device: ClassVar[bool] = True
    #: Whether the engine is a backend of Keras. A process can use only one such engine.
    uses_keras: ClassVar[bool] = False
    #: Whether a training may compute with TensorFlow.
    may_use_tensorflow: ClassVar[bool] = True
    #: Whether a process can train only one client at a time. Several slots then train in
    #: processes instead of threads.
    needs_own_process: ClassVar[bool] = False
    #: Whether an evaluation of the global model may read the clients' states.
    evaluates_with_states: ClassVar[bool] = False
    #: Whether a trainer takes a submodel's arrays as they are, and not within a whole model.
    builds_submodels: ClassVar[bool] = False

    @property
    def trains_together(self) -> bool:
        """Whether several clients train in one step. All threads then share one trainer."""
        return self.name in ENGINES_WITH_LANES

    def configure(self) -> None:  # noqa: B027 an engine may need no settings
        """Prepare this process, before it imports the engine."""

    def check_installed(self) -> None:  # noqa: B027 ``check_process`` may be enough
        """Check that the framework is there, before a task is loaded."""

    def check_process(self) -> None:
        """Check that this process was set up for this engine."""
        here = os.environ.get("KERAS_BACKEND", DEFAULT_ENGINE)
        if here == self.name:
            return
        needs = f"this run trains with training.engine = {self.name!r}"
        if importlib.util.find_spec(self.name) is None:
            raise UserError(f"{needs}, which is not installed here: {install_command(self.extra)}")
        raise UserError(
            f"{needs}, but this process uses {here!r}. Start the process with {ENGINE}={self.name}"
        )

    @abstractmethod
    def gpu_name(self) -> str | None:
        """Returns the model of the GPU that the engine uses, or None. Imports the engine."""

    @abstractmethod
    def why_no_gpu(self) -> str:
        """Returns why the engine does not use a GPU that the driver offers, and what to do."""

    def cuda_version(self) -> int | None:
        """Returns the major version of CUDA for which the engine is built. None: unknown."""
        return None

    def architectures(self) -> list[str]:
        """Returns NVIDIA's names of the GPUs for which the engine is built, such as "sm_75"."""
        return []

    def other_build(self, cuda: int, capability: int) -> str:
        """Returns the command that installs a build for this driver and GPU; "" if none is known.

        cuda: the driver's newest major version. capability: as in ``GpuInfo``.
        """
        return ""

    def try_kernels(self, convolves: bool) -> None:  # noqa: B027 an engine may use no GPU
        """Compute a little on the GPU, without a task or random numbers, and wait for the result.

        convolves: also use cuDNN, which not every task needs. Raises: the framework's errors.
        """

    def free_models(self) -> int:
        """Give back the memory of models that nobody uses. Returns the bytes of the newest model,
        which each process that trains will need. 0: unknown.
        """
        return 0

    def trainings_per_gpu(self) -> int | None:
        """Returns how many processes can train the newest tried task in the memory of one GPU.
        None: unknown.
        """
        return None

    @abstractmethod
    def check(self, task: Task, experiment: Experiment) -> None:
        """Check before a run that the engine can train this task."""

    def check_for_auto(self, plan: Plan) -> None:  # noqa: B027 an engine may have no objection
        """Raises: UserError with the reason why ``engine = "auto"`` should not choose this engine,
        although ``check`` has passed.
        """

    def begin_run(self, task: Task, plan: Plan) -> None:  # noqa: B027 trainers have the plan
        """Give the task the settings of a new run, before this process reads its examples."""

    @abstractmethod
    def make_trainer(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer for this plan."""

    def trial(self, plan: Plan) -> TaskFingerprint | None:
        """Returns what the task does on one batch; None if this cannot be measured."""
        return None

    def make_tried_trainer(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer in a process that has not called ``check``, such as a site's."""
        return self.make_trainer(plan)

    def skip_trial(self, task: Task) -> None:  # noqa: B027 an engine may have no trial
        """Let ``make_tried_trainer`` trust this task, because another process has tried it."""

    def make_slot_trainer(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer for one of the slots of a worker."""
        return self.make_tried_trainer(plan)

    @abstractmethod
    def model(self, plan: Plan, weights: Tensors, state: Tensors | None = None) -> Any:
        """Returns the task's model with the weights of a version, ready for predictions.

        state: the state of a client, for this client's own model.
        """

    @abstractmethod
    def predict(self, model: Any, task: Task | None, x: NDArray[np.float32]) -> Any:
        """Returns a model's outputs as arrays. Raises: UserError, and the errors of the task.

        task: None for a Keras model that needs no ``preprocess``.
        """

    def with_preprocess(self, model: Any, preprocess: Callable[[Any], Any]) -> Any:
        """Returns a model that first prepares its inputs, and has the given one as ``model``."""
        return model

    def refusing_calls(self, model: Any, refuse: Callable[..., NoReturn]) -> Any:
        """Returns the model, which can still be read and saved, but calls ``refuse`` for inputs."""
        return model

    def model_for_folder(self, plan: Plan, weights: Tensors) -> Any:
        """Returns the model as a run's folder stores it."""
        return self.model(plan, weights)

    @abstractmethod
    def save(self, model: Any, plan: Plan, path: Path) -> None:
        """Write a model to a file that ends in ``suffix``. Raises: UserError, OSError."""

    def save_trained(
        self, plan: Plan, weights: Tensors, state: Tensors | None, folder: Path, prefix: str = ""
    ) -> Path:
        """Write a version without its frozen weights. Returns the new file or folder.

        state: as for ``model``. prefix: the beginning of its name. Raises: UserError, OSError.
        """
        path = folder / f"{prefix}{TRAINED}.npz"
        write_npz(to_user_arrays({**weights, **(state or {})}), path)
        return path

    def save_adapter(self, plan: Plan, weights: Tensors, state: Tensors | None, path: Path) -> None:
        """Write a version as a folder for PEFT. Raises: UserError, OSError."""
        raise UserError(f"--format peft: {plan.task.name} is no TorchTask.")

    def confusion(self, model: Any, plan: Plan, weights: Tensors) -> NDArray[np.int64] | None:
        """Returns the confusion matrix of these weights, or None.

        model: the Keras model that has them. Other engines get None.
        """
        return None

    def architecture(self, plan: Plan) -> str | None:
        """Returns a text from which the model can be built without the task's code, or None."""
        return None

    @abstractmethod
    def initial(self, plan: Plan, path: Path) -> InitialWeights:
        """Returns version 0 from a framework's file."""

    def initial_of_arrays(self, plan: Plan, arrays: Mapping[str, Any]) -> InitialWeights:
        """Returns version 0 from arrays that may have the framework's names."""
        return InitialWeights(dict(arrays), [])


def wrong_framework_error(plan: Plan, path: Path, needs: str) -> UserError:
    """Returns the error for a file that ``Engine.initial`` cannot read."""
    return UserError(f"{path} is for another framework. {plan.task.name} needs {needs}.")
