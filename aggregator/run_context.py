"""The context of a run has settings that a command or ``fl.run`` chooses once. All parts of the run
read these settings.
"""

import secrets
import time
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path

from fluffle.broker.tracing import OFF, Tracing
from fluffle.plugins.registry import default_code_folder
from fluffle.schemas import Experiment, Tensors
from fluffle.schemas.metadata.provenance import DataDescription, TaskFingerprint
from fluffle.schemas.metadata.surroundings import Surroundings


@dataclass(frozen=True)
class RunContext:
    """The settings of one start of a run, such as its folder and clock. These settings do not
    change until the run stops.
    """

    experiment: Experiment
    #: The run folder.
    folder: Path
    _: KW_ONLY
    #: The folder of the files that the experiment names.
    code: Path = field(default_factory=default_code_folder)
    #: The place of the task's data, if the user has named one. The run folder records it.
    data: Path | None = None
    #: What the task's data are like. Empty if this process does not read them.
    description: DataDescription = field(default_factory=DataDescription)
    #: The names that the pooled clients have in the task's data, if this process knows any.
    client_names: tuple[str, ...] = ()
    #: What the task does on a trial batch. None if this process has made no trial.
    trial: TaskFingerprint | None = None
    #: The values that the user's classes read. None if this process has not loaded them.
    surroundings: Surroundings | None = None
    #: Whether the run uses TensorFlow's kernels of oneDNN, as in ``Stage``.
    onednn: bool | None = None
    #: The layers of the task's Keras model, as JSON. The run folder stores them.
    architecture: str | None = None
    #: Whether the run may continue although its code or its data have changed.
    accept_changes: bool = False
    #: Whether the user has said that all workers keep the clients' states in one folder.
    shared_state: bool = False
    #: The weights of version 0. Default: a worker or the evaluator builds these weights.
    initial: Tensors | None = None
    #: "real" or "virtual". A virtual run resumes from its checkpoint, so its ledger need not
    #: survive a loss of power.
    clock: str = "real"
    #: The run's clock: returns the time in seconds since an arbitrary moment.
    now: Callable[[], float] = time.monotonic
    #: The object that receives the traces of turns.
    tracing: Tracing = OFF
    #: The id of a new run. Default: the experiment's name, the time and random digits.
    run_id: str = ""
    #: Under the real clock: returns further extras for the turns of a version. They come from code
    #: in this process that is no strategy, such as a Flower app's server.
    for_turns: Callable[[int], Tensors] | None = None
    #: Whether a simulation stops at its next regular checkpoint, because its folder must be sent.
    pauses: bool = False
    #: Whether a halving has lowered the limits. It is then no failure if no update counts in time.
    is_shortened: bool = False
    #: Whether a study was proposed to one of the run's sites, as far as the broker can tell.
    has_study: bool = False

    def new_run_id(self) -> str:
        """Returns the id for a new run. A run that already exists in the folder keeps its own
        id.
        """
        name = self.experiment.experiment.safe_name
        at = time.strftime("%Y%m%d-%H%M%S")
        return self.run_id or f"{name}-{at}-{secrets.token_hex(2)}"
