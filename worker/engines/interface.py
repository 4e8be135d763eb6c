"""What Fluffle needs from an engine. Other code asks an engine's object, and never compares names.

The registry imports the classes of all engines, so these classes import their libraries only
inside methods.
"""

from __future__ import annotations

import importlib.util
import os
import threading
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar

from fluffle.schemas import UserError
from fluffle.schemas.tables.training import DEFAULT_ENGINE, ENGINES_WITH_LANES

if TYPE_CHECKING:
    from fluffle.schemas import Experiment, Plan
    from fluffle.worker.tasks.task import Task
    from fluffle.worker.training.interface import LocalTrainer

#: The environment variable that names the engine. Processes need this variable if they start before
#: they know their run.
ENGINE = "FLUFFLE_ENGINE"

#: With this lock, only the first thread that needs an engine imports it, and all other threads
#: wait.
IMPORTING = threading.Lock()


class Engine(ABC):
    """Makes trainers with one framework."""

    #: The value of ``training.engine``, and the name of the framework's package.
    name: ClassVar[str]
    #: The name in sentences.
    title: ClassVar[str]
    #: The extra of Fluffle that installs the engine.
    extra: ClassVar[str]
    #: How many unused trainers a sweep keeps for its next run.
    idle_trainers: ClassVar[int]
    #: Whether a run with this engine may have an ``ArrayTask``, which trains with its own code.
    trains_array_tasks: ClassVar[bool] = False
    #: Whether the engine is a backend of Keras. A process can use only one such engine.
    uses_keras: ClassVar[bool] = True
    #: Whether a process can train only one client at a time. Several slots then train in
    #: processes instead of threads.
    needs_own_process: ClassVar[bool] = False

    @property
    def trains_together(self) -> bool:
        """Whether several clients train in one step. All threads then share one
        ``LaneTrainer``.
        """
        return self.name in ENGINES_WITH_LANES

    def configure(self) -> None:  # noqa: B027 an engine may need no settings
        """Prepare this process, before it imports the engine."""

    def check_process(self) -> None:
        """Check that this process was set up for this engine. Raises: UserError."""
        here = os.environ.get("KERAS_BACKEND", DEFAULT_ENGINE)
        if here == self.name:
            return
        needs = f"this run trains with training.engine = {self.name!r}"
        if importlib.util.find_spec(self.name) is None:
            raise UserError(
                f"{needs}, which is not installed here: pip install 'fluffle[{self.extra}]'"
            )
        raise UserError(
            f"{needs}, but this process uses {here!r}. Start the process with {ENGINE}={self.name}"
        )

    @abstractmethod
    def gpu_name(self) -> str | None:
        """Returns the model of the GPU that the engine uses, or None. Imports the engine."""

    @abstractmethod
    def why_no_gpu(self) -> str:
        """Returns why the engine does not use a card that the driver offers, and what to do."""

    @abstractmethod
    def check(self, task: Task, experiment: Experiment) -> None:
        """Check before a run that the engine can train this task. Raises: UserError."""

    def check_for_auto(self, plan: Plan) -> None:  # noqa: B027 an engine may have no objection
        """Raises: UserError with the reason why ``engine = "auto"`` should not choose this engine,
        although ``check`` has passed.
        """

    @abstractmethod
    def make_trainer(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer for this plan. Raises: UserError."""

    def make_tried_trainer(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer in a process that has not called ``check``, such as a site's."""
        return self.make_trainer(plan)

    def make_slot_trainer(self, plan: Plan) -> LocalTrainer:
        """Returns a trainer for one of the slots of a worker."""
        return self.make_tried_trainer(plan)
