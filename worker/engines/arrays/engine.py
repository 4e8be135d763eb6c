"""The engine of an ``ArrayTask`` as the registry knows it.

In plans, it has the default engine's name: each worker decides by its task.
"""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.plugins.keras_2 import KERAS_FILES
from fluffle.schemas import Experiment, Plan, Tensors, UserError
from fluffle.schemas.metadata.provenance import TaskFingerprint
from fluffle.schemas.tables.training import DEFAULT_ENGINE
from fluffle.worker.engines.arrays import dry_run
from fluffle.worker.engines.arrays.trainer import ArrayTrainer, begin_run, first_weights
from fluffle.worker.engines.interface import STEPS_NEED_EXAMPLES, Engine, wrong_framework_error
from fluffle.worker.engines.task_fingerprint import checksum_of
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.named_arrays import own_arrays, to_user_arrays, write_npz
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import InitialWeights


class ArrayEngine(Engine):
    """Calls the task's own code, and imports no framework. Its model is a dict of arrays."""

    name = DEFAULT_ENGINE  # the plans of all releases have this name for an ArrayTask
    title = "NumPy"
    extra = "cpu"
    suffix = ".npz"
    idle_trainers = 0  # nothing is compiled
    chooses_device = False
    evaluates_with_states = True
    builds_submodels = True

    def gpu_name(self) -> None:
        return None

    def why_no_gpu(self) -> str:
        return "the task's own code chooses the device."

    def check(self, task: Task, experiment: Experiment) -> None:
        assert isinstance(task, ArrayTask)
        dry_run.check(task, experiment)

    def trial(self, plan: Plan) -> TaskFingerprint | None:
        """Only the first weights are tried, because the task's training may have side effects."""
        task = load_task(plan)
        assert isinstance(task, ArrayTask)
        first, second = (checksum_of(first_weights(task, plan.seed).values()) for _ in range(2))
        made_with = f"numpy {np.__version__}"
        found = TaskFingerprint(made_with=made_with, weights=0, loss=0, tolerance=0)
        return found.model_copy(update={"first_weights": first if first == second else None})

    def begin_run(self, task: Task, plan: Plan) -> None:
        assert isinstance(task, ArrayTask)
        begin_run(task, plan.training)

    def make_trainer(self, plan: Plan) -> ArrayTrainer:
        if plan.training.steps:
            raise UserError(STEPS_NEED_EXAMPLES)
        return ArrayTrainer(plan)

    def model(self, plan: Plan, weights: Tensors, state: Tensors | None = None) -> Tensors:
        return own_arrays(weights)

    def predict(self, model: Tensors, task: Task | None, x: NDArray[np.float32]) -> Any:
        # ArrayTask has no such method, because it would hide that of a user's second base class.
        method = getattr(task, "predict", None)
        if method is None:
            raise UserError(
                "only the code of an ArrayTask can apply its arrays. Add the method "
                "predict(self, weights, x), or get the inputs from fl.read_inputs(table, "
                "like='model.encoding.json')."
            )
        return method(dict(model), x)

    def model_for_folder(self, plan: Plan, weights: Tensors) -> Tensors:
        """The arrays have the same names as in ``fluffle export --format npz``."""
        return to_user_arrays(weights)

    def save(self, model: Tensors, plan: Plan, path: Path) -> None:
        write_npz(model, path)

    def initial(self, plan: Plan, path: Path) -> InitialWeights:
        if path.suffix not in KERAS_FILES:
            raise wrong_framework_error(plan, path, "a .npz file")
        raise UserError(f"{path} is a Keras model, but an ArrayTask needs arrays. Use a .npz file.")
