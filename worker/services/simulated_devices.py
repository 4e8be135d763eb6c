"""Simulates a client's device during a turn.

The device decides when the turn starts, how long each part takes, whether the turn is lost, and
whether the client sends false values. Turns without simulation do not use this module.
"""

from collections import Counter
from functools import partial

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Assignment, ClientUpdate, GlobalModel, Plan
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.transforms import has_varying_size
from fluffle.schemas.weights.rounded_model import saved_bytes
from fluffle.worker.devices import DeviceOutcome, Devices, attack_of
from fluffle.worker.devices.named_rows import has_named_rows
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.services import turn
from fluffle.worker.services.turn_answers import payload_bytes, upload_bytes
from fluffle.worker.tasks.per_client_metrics import client_names
from fluffle.worker.tasks.registry import load_task, users_code


class SimulatedDevices:
    """Simulates the client's device during a turn, as the plan of the model describes it. Each
    thread needs its own object.
    """

    SAVED = saved_fields("_lost", "_lost_for")

    def __init__(self) -> None:
        self._devices = PlanCache(_devices_of)
        #: How many times each turn of this version was lost. A deterministic cohort repeats lost
        #: turns. A repeated turn gets other random numbers, which depend on this count. With the
        #: same random numbers, the same turn would be lost again and again.
        self._lost: Counter[str] = Counter()
        self._lost_for: tuple[str, int] | None = None

    def train(
        self, assignment: Assignment, model: GlobalModel, lost_before: int | None = None
    ) -> turn.TrainingActions:
        """Train the client on its simulated device. Returns the reply to the action ``Train``, or
        None if the device loses the turn.

        lost_before: the result of ``lost_before`` when the turn began. Default: it begins now.
        """
        if lost_before is None:
            lost_before = self.lost_before(assignment)
        result = yield from self._train(assignment, model.plan, lost_before)
        if result is None:
            self._lost[assignment.assignment_id] += 1
        return result

    def lost_before(self, assignment: Assignment) -> int:
        """Returns how many times this turn was lost."""
        version = assignment.run.run_id, assignment.version
        if version != self._lost_for:
            self._lost.clear()
            self._lost_for = version
        return self._lost.get(assignment.assignment_id, 0)

    def _train(self, assignment: Assignment, plan: Plan, lost_before: int) -> turn.TrainingActions:
        client = assignment.client
        try:
            devices = self._devices.of(plan)
            outcome = devices.outcome(
                client, assignment.turn, lost_before, assignment.steps, assignment.epochs
            )
        except Exception as error:  # for example, the plan's numbers are too large
            return error
        if not (yield turn.AwaitDevice(partial(devices.next_start, client))):
            return None
        model = yield from turn.newest_model(assignment)  # a newer model may have arrived
        if model is None:
            return None
        download = yield turn.Begin(model, outcome)
        if download is None:
            download = download_bytes(model, assignment)
        base = turn.base_of(model, assignment)
        yield turn.Sleep(outcome.download_s(download))
        if outcome.lost_at == "before_training":
            return None
        # Only the training shows how many bytes such an upload has, also if it is lost.
        size_varies = bool(plan.extras) or has_varying_size(plan.update or ())
        result: ClientUpdate | BaseException | turn.TooOld | None = yield turn.TrainClient(
            assignment,
            model,
            epochs=outcome.epochs,
            takes_s=outcome.train_s,
            attack=attack_of(plan, client),
            needed=outcome.lost_at is None or (size_varies and outcome.lost_at == "upload"),
        )
        if isinstance(result, turn.TooOld):
            return result
        if isinstance(result, BaseException):
            yield turn.Sleep(0.0)
            return result
        if outcome.lost_at == "after_training":
            return None
        sent = upload_bytes(plan, base) if result is None else payload_bytes(result.tensors)
        yield turn.Sleep(outcome.upload_s(sent))
        return result if outcome.lost_at is None else None


def _devices_of(plan: Plan) -> Devices:
    if not has_named_rows(plan.devices):
        return Devices(plan)
    task = load_task(plan)
    with users_code(task):
        return Devices(plan, client_names(task))


def download_bytes(model: GlobalModel, assignment: Assignment) -> int:
    """Returns how many bytes a client receives for this turn."""
    base = turn.base_of(model, assignment)
    if model.plan.bits is None:
        return payload_bytes(base)
    # Weights that a strategy sends instead of the version's travel exactly.
    of_version = {name: a for name, a in base.items() if a is model.tensors.get(name)}
    return payload_bytes(base) - saved_bytes(model.model_copy(update={"tensors": of_version}))


def describes_devices(plan: Plan) -> bool:
    """Returns whether the plan's devices change anything about a turn."""
    return plan.devices not in (None, DevicesTable())


def finish_time(
    outcome: DeviceOutcome, download: int, upload: int, examples: int, at: float
) -> float:
    """Returns the time when a device finishes a turn that begins at the time ``at``. Sizes are in
    bytes.
    """
    trained = at + outcome.download_s(download) + outcome.train_s(examples)
    return trained + outcome.upload_s(upload) + outcome.pause_s
