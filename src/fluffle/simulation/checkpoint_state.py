"""Takes the state of a simulation from its objects, and puts it back.

A run that continues first makes its objects from the experiment and the ledger, like any run. Then
the attributes that a class names in its ``SAVED`` get their stored values. All other attributes
must follow from the experiment and the ledger, or must have no effect on results.

Users' checkpoints contain the keys of ``PARTS`` and ``RECORDS``, so a key stays if its class gets
another name.
"""

from collections.abc import Mapping
from operator import attrgetter
from typing import Any

from fluffle.aggregator.coordinator.admission import UpdateAdmission
from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.client_selector import Selector
from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.early_stopping import EarlyStopping
from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.coordinator.failed_trainings import FailedTrainings
from fluffle.aggregator.coordinator.outliers import OutlierDetector
from fluffle.aggregator.coordinator.roster import Client, Roster
from fluffle.aggregator.coordinator.state import Round
from fluffle.aggregator.coordinator.timers import Timers
from fluffle.aggregator.coordinator.turn import Turn
from fluffle.aggregator.coordinator.turn_timeout import TurnTimeout
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.leader import Leader
from fluffle.aggregator.ledger.update_archive import Archive, ArchiveLocation
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.message_intake import Intake
from fluffle.schemas import Assignment, ClientFailed, ClientUpdate, Evaluation, GlobalModel
from fluffle.schemas.weights.model_differences import DownloadSizes
from fluffle.simulation.checkpoint_format import names_of
from fluffle.simulation.client_availability import Arrivals
from fluffle.simulation.clients import Clients
from fluffle.simulation.evaluations import DueEvaluation, Evaluations
from fluffle.simulation.events import Clock
from fluffle.simulation.in_flight import InFlight
from fluffle.simulation.jobs import TurnStart
from fluffle.worker.devices.devices import DeviceOutcome, Hardware
from fluffle.worker.services.evaluator import EvaluationSchedule
from fluffle.worker.services.simulated_devices import SimulatedDevices
from fluffle.worker.services.turn import TooOld

#: The classes whose objects a run makes itself. Each stored attribute is a plain value, or a part.
PARTS: Mapping[str, type] = {
    "Clock": Clock,
    "Arrivals": Arrivals,
    "Clients": Clients,
    "SimulatedDevices": SimulatedDevices,
    "DownloadSizes": DownloadSizes,
    "Evaluations": Evaluations,
    "Cadence": EvaluationSchedule,
    "Leader": Leader,
    "Intake": Intake,
    "Ledger": Ledger,
    "Archive": Archive,
    "Coordinator": Coordinator,
    "Buffer": Buffer,
    "Turns": Turns,
    "Roster": Roster,
    "Patience": TurnTimeout,
    "Selector": Selector,
    "UpdateAdmission": UpdateAdmission,
    "Recent": OutlierDetector,
    "Rounds": Round,
    "Stopping": EarlyStopping,
    "Timers": Timers,
    "Failures": FailedTrainings,
}

#: The classes whose objects are plain values. A new field needs a default.
RECORDS: Mapping[str, type] = {
    "GlobalModel": GlobalModel,
    "Assignment": Assignment,
    "ClientUpdate": ClientUpdate,
    "ClientFailed": ClientFailed,
    "Evaluation": Evaluation,
    "UpdateRecord": UpdateRecord,
    "Client": Client,
    "Turn": Turn,
    "Place": ArchiveLocation,
    "InFlight": InFlight,
    "TurnStart": TurnStart,
    "DeviceOutcome": DeviceOutcome,
    "Hardware": Hardware,
    "TooOld": TooOld,
    "DueEvaluation": DueEvaluation,
}

#: The stored names of parts that no longer exist. ``earlier`` reads them.
_RETIRED = {"Pacing": ["_examples", "_total", "has_waited"]}


def layout() -> dict[str, list[str]]:
    """Returns all stored names that this release knows, by class."""
    return {name: sorted(names_of(kind)) for name, kind in {**PARTS, **RECORDS}.items()} | _RETIRED


def is_known_layout(stored: Mapping[str, list[str]]) -> bool:
    """Returns whether this release knows all names in the layout of a checkpoint."""
    known = layout()
    return all(set(names) <= set(known.get(kind, ())) for kind, names in stored.items())


def state_of(part: Any) -> dict[str, Any]:
    """Returns the values of a part by their stored names. Copies nothing."""
    values = {name: attrgetter(path)(part) for name, path in part.SAVED.items() if path}
    return {name: state_of(value) if _is_part(value) else value for name, value in values.items()}


def restore_state(part: Any, state: Mapping[str, Any]) -> None:
    """Give a part the values that ``state_of`` has returned for its predecessor."""
    for name, value in state.items():
        path = part.SAVED[name]
        if path is None:
            continue
        inner, _, attribute = path.rpartition(".")
        owner = attrgetter(inner)(part) if inner else part
        present = getattr(owner, attribute)
        if _is_part(present):
            restore_state(present, value)
        else:
            setattr(owner, attribute, value)


def _is_part(value: Any) -> bool:
    return isinstance(value, tuple(PARTS.values()))
