"""Starts processes that train, and gives each the engine, the code and the data of this process.

Simulations, sweeps and the slots of a worker all set up their processes with these steps.
"""

import logging
import os
import secrets
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from fluffle.base.errors import describe
from fluffle.base.logs import silence_logger
from fluffle.executors.factory import make_executor
from fluffle.executors.interface import RemoteExecutor, SetUp
from fluffle.plugins import user_code
from fluffle.plugins.code_files import files_of, hashes_of
from fluffle.plugins.module_settings import ModuleSettings
from fluffle.plugins.normalised_code import normalise_files
from fluffle.plugins.registry import default_code_folder
from fluffle.schemas import Plan, UserError
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.worker.data import stored_readings
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.engines import onednn
from fluffle.worker.engines.device_choice import REQUIRE_GPU, take_gpu
from fluffle.worker.engines.registry import ENGINES, engine_for
from fluffle.worker.engines.runtime import configure, engine_in_use
from fluffle.worker.services.job_slot import capture_breakpoints
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.data_description import describe as describe_data
from fluffle.worker.tasks.pickling import reducer_for
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.tasks.torch.settings import TorchSettings

#: A text that no other process has.
_THIS_PROCESS = secrets.token_hex(8)


def processes_with_task(
    plan: Plan,
    names: list[str],
    description: DataDescription,
    *,
    then: Callable[[], object],
    processes: int,
    cluster: Any = None,
    common: tuple[type, ...] = (),
    reserves: bool = False,
) -> RemoteExecutor:
    """Returns an executor whose processes have loaded the plan's task.

    names: the users' classes that the processes need.
    description: the examples that the task must return there.
    then: the last step of the set-up.
    processes, cluster, common, reserves: as for ``make_executor``.
    """
    defined_here = {name: user_code.find_local_class(name, "class") for name in names}
    in_files = [name for name, kind in defined_here.items() if kind is None]
    classes = [kind for kind in defined_here.values() if kind is not None]
    set_up: SetUp = [
        ProcessSetUp.like_here(engine_for(plan).name, on_cluster=cluster is not None),
        CodeCheck.like_here(plan.code or default_code_folder(), in_files),
        ModuleSettings.read_by(classes),
        partial(_register, classes),
        partial(registry.set_local_task, *registry.get_local_task()),
        partial(_load_task, plan, description),
        then,
    ]
    reducer = reducer_for(registry.load_task(plan))
    try:
        return make_executor(processes, cluster, set_up, common, reducer, reserves)
    except UserError:
        raise
    except Exception as error:
        raise UserError(
            f"cannot send {', '.join(kind.__name__ for kind in classes)} to other "
            f"processes ({describe(error, 200)}). Make this object inside a method instead, or "
            "move the class to a file and pass 'my_task.py:MyTask'. With slots=1 and no workers, "
            "nothing is sent."
        ) from error


@dataclass(frozen=True)
class ProcessSetUp:
    """Prepares a process, before it imports the engine."""

    #: None: the process does whole runs, which choose their engines.
    engine: str | None
    #: None: the variable is not set.
    variables: dict[str, str | None]
    #: The user's script. Its tasks find their data beside it, and errors name its lines.
    script: str | None
    torch: TorchSettings
    #: The run's setting. With whole runs, that of the new ones.
    with_onednn: bool | None
    sender: str

    @classmethod
    def like_here(cls, engine: str | None, on_cluster: bool) -> ProcessSetUp:
        """Returns the step that gives another process the settings of this process."""
        variables = {name: os.environ.get(name) for name in (registry.DATA, REQUIRE_GPU)}
        if on_cluster:  # processes on this machine inherit them
            variables |= stored_readings.reading_environment()
        variables[onednn.VARIABLE] = onednn.users_value()
        with_onednn = onednn.resolve_setting() if engine else onednn.imported_with()
        script = getattr(sys.modules["__main__"], "__file__", None)
        return cls(engine, variables, script, TorchSettings.here(), with_onednn, _THIS_PROCESS)

    def __call__(self) -> None:
        if self.sender == _THIS_PROCESS:
            raise UserError("it is a thread of the run's process. Remove processes=False.")
        for name, value in self.variables.items():
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value
        main = vars(sys.modules["__main__"])
        main.pop("__file__", None)
        if self.script is not None:
            main["__file__"] = self.script
        used = engine_in_use()  # a cluster's worker serves one run after the other
        if used is None:
            take_gpu(state_folder())
        elif self.engine and used != self.engine and ENGINES[self.engine].uses_keras:
            raise UserError(f"it has trained with {used}. Restart it to train with {self.engine}.")
        self._choose_kernels()
        if self.engine:
            configure(1, self.engine)
        self.torch.apply()
        registry.set_local_task()
        registry.unload_tasks()

    def _choose_kernels(self) -> None:
        """Raises: UserError if a run's result would depend on which process trains a client."""
        onednn.mark_as_user_set()
        if self.engine is None:
            onednn.set_default(self.with_onednn)
            return
        if ENGINES[self.engine].may_use_tensorflow and onednn.conflicts_with(self.with_onednn):
            raise UserError(
                "it has imported TensorFlow with other kernels than this run uses. Restart it with "
                f"{onednn.VARIABLE}={int(not onednn.imported_with())}."
            )
        onednn.keep(self.with_onednn)


@dataclass(frozen=True)
class CodeCheck:
    """Checks that a process has the same files as the run."""

    folder: Path
    names: list[str]
    hashes: dict[str, str]

    @classmethod
    def like_here(cls, folder: Path, names: list[str]) -> CodeCheck:
        """Returns the check for the files of these classes, as this process has them."""
        return cls(folder, names, hashes_of(normalise_files(files_of(names, folder))))

    def __call__(self) -> None:
        here = hashes_of(normalise_files(files_of(self.names, self.folder)))
        for file, wanted in self.hashes.items():
            if here.get(file) != wanted:
                how = "is not the file with which the run began" if file in here else "is missing"
                raise UserError(
                    f"{self.folder / file} {how}. Every worker needs the run's code and data at "
                    "the same paths."
                )


def _register(classes: list[type]) -> None:
    for kind in classes:
        user_code.register_local_class(kind)


def _load_task(plan: Plan, description: DataDescription) -> None:
    """Raises: UserError if the task has other examples than in the run's process."""
    # The run's process has already said what there is to say about the data.
    with silence_logger(logging.getLogger("fluffle")), capture_breakpoints():
        task = registry.load_task(plan)
        engine_for(plan).begin_run(task, plan)
        for part in description.parts:
            with registry.users_code(task):
                examples_of(task, part.removesuffix("()"))
        here = describe_data(task, description).parts
    for part, facts in description.parts.items():
        if here[part].fingerprint != facts.fingerprint:
            raise UserError(
                f"{part} returns other examples there than in the run's process. Give every "
                "worker the same data, and draw random numbers only from self.seed."
            )
