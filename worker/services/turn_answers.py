"""Answers to a turn: a trained update, the first weights, or the reason for a failure."""

import math
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

import numpy as np

from fluffle.base.errors import describe, printable
from fluffle.base.safe_names import distinct_names
from fluffle.base.sizes import human_bytes
from fluffle.base.tracebacks import show_once
from fluffle.broker import Envelope
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    GlobalModel,
    Plan,
    Tensors,
    UserError,
    transforms,
)
from fluffle.schemas.messages import metric_name, state_name
from fluffle.schemas.rows import row_of
from fluffle.schemas.secure_masks import masked_spec
from fluffle.schemas.tensors import DTYPES, first_non_finite, model_groups, spec, without_received
from fluffle.schemas.transforms import Draws
from fluffle.schemas.weights.extras import HEAD_BYTES, MAX_MODELS, extras_in
from fluffle.schemas.wire.field_types import MAX_METRIC, MAX_METRICS
from fluffle.schemas.wire.headers import PASSED, RETURNED
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.masker import Mask, Masker
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.training.interface import TrainingResult
from fluffle.worker.training.seeds import RandomStreams


def make_update(
    step: TrainClient,
    trained: TrainingResult,
    state: Tensors | None,
    facts: Mapping[str, Any],
    noise: Callable[[], np.random.Generator],
    mask: Mask | None = None,
    checked: Tensors | None = None,
) -> tuple[ClientUpdate, Tensors]:
    """Returns the update to send (deltas or weights, as the plan defines) and the client's next
    state.

    facts: the facts that only the caller knows, such as ``worker``; see
    ``schemas.wire.update_facts``.
    state, noise, mask: the arguments of ``prepare_upload``.
    checked: the result of ``update_tensors``, if the caller has already found that it is finite.
    Raises: UserError if the training diverged. No aggregator could use such an update.
    """
    metrics = sanitise_metrics(trained.metrics)
    check_result(metrics, trained.tensors if checked is None else {})
    if extras := extras_in(trained.extra):
        _check_may_send(next(iter(extras)), trained, step.model)
    assignment = step.assignment
    model = step.model
    update = ClientUpdate(
        run=assignment.run,
        update_id=assignment.assignment_id,
        client=assignment.client,
        turn=assignment.turn,
        base_version=step.base_version,
        sends=model.plan.sends,
        examples=trained.examples,
        metrics=defined_metrics(metrics),
        train_s=trained.seconds,
        privacy_unit=trained.privacy_unit,
        after=assignment.after,
        packed_submodel=assignment.packed_submodel,
        tensors=update_tensors(step, trained) if checked is None else checked,
        **facts_of_turn(step),
        **facts,
    )
    update, memory = prepare_upload(update, model.plan, state, noise, mask)
    return update, trained.state | memory


def facts_of_turn(step: TrainClient) -> dict[str, Any]:
    """Returns the optional facts of an update that are known before its training."""
    asked = step.assignment.epochs or step.model.plan.training.epochs
    is_straggler = step.epochs not in (None, asked)
    return {"straggler_epochs": step.epochs} if is_straggler else {}


def update_tensors(step: TrainClient, trained: TrainingResult) -> Tensors:
    """Returns the tensors of an update, before the steps in the plan's ``[[update]]``."""
    base = step.base
    local = without_received(trained.tensors)
    if row_of(local):  # the trainer has made it what the plan asks for
        return local
    local = step.attack(local, base) if step.attack else local
    return (delta(local, base) if step.model.plan.sends == "delta" else local) | trained.extra


def _check_may_send(name: str, trained: TrainingResult, model: GlobalModel) -> None:
    """Raises: UserError if the extras must not leave the client, or would not be received.
    name: one of them.
    """
    if model.plan.secure:
        raise UserError(
            f"the client would send {name}, but [secure_aggregation] masks only the model's "
            "weights. Remove one of the two."
        )
    size = payload_bytes(trained.tensors | trained.extra)
    most = MAX_MODELS * payload_bytes(model.tensors) + HEAD_BYTES
    if size > most:
        raise UserError(
            f"with its extras, such as {name}, the update has {human_bytes(size)}, but updates of "
            f"this model may have {human_bytes(most)}. Send smaller arrays."
        )


def check_result(metrics: Mapping[str, float], tensors: Tensors) -> None:
    """Check that the loss and all weights are finite.

    Other metrics may be undefined (0 / 0) on a client's data.
    """
    advice = (
        "look for NaN or infinity in the examples. If they have none, try a smaller "
        "training.learning_rate"
    )
    if not math.isfinite(metrics.get("loss", 0.0)):
        raise UserError(f"the training diverged ({metrics}): {advice}")
    if name := first_non_finite(tensors):
        raise UserError(f"the training diverged ({name} is not finite): {advice}")


def defined_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Returns the metrics that are defined on these examples."""
    return {name: value for name, value in metrics.items() if math.isfinite(value)}


def sanitise_metrics(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Returns the metrics in the form that messages need: each name on one line, and each value
    as a number, which may be infinite or NaN.

    Raises: UserError if a value is not a number, or if there are too many metrics.
    """
    if len(metrics) > MAX_METRICS:
        raise UserError(
            f"the task returned {len(metrics)} metrics; at most {MAX_METRICS} are allowed"
        )
    names = _names_in_messages(tuple(map(str, metrics)))
    values = {}
    for key, value in metrics.items():
        name = names[str(key)]
        try:
            values[name] = number = float(value)
        except TypeError, ValueError, OverflowError:
            raise UserError(
                f"the metric {name} is not a number but of type "
                f"{printable(type(value).__name__, 64)}"
            ) from None
        if abs(number) > MAX_METRIC:
            values[name] = math.inf  # too large for a message, because the model has diverged
    return values


@lru_cache(maxsize=16)
def _names_in_messages(texts: tuple[str, ...]) -> dict[str, str]:
    return distinct_names(texts, metric_name)


def prepare_upload(
    update: ClientUpdate,
    plan: Plan,
    state: Tensors | None,
    noise: Callable[[], np.random.Generator],
    mask: Mask | None = None,
) -> tuple[ClientUpdate, Tensors]:
    """Returns the update to send, and the state that the client keeps for its next update.

    state: the state that the client kept after its last turn, or None if this process does not have
    this state.
    noise: a function that returns the random generator for the plan's noise. The noise protects the
    client's data only if this generator's seed is secret. All other random numbers are determined
    by the run's seed and the turn.
    mask: a function that masks the update if the plan requires a mask. By default, updates are not
    signed.
    """
    memory: Tensors = {}
    if plan.update:
        streams = RandomStreams(plan.seed, update.client, update.turn, update.base_version)
        draws = Draws(streams.generator("rounding"), noise())
        tensors = update.tensors
        if plan.secure:  # float64: the model's dtype must not round the noise
            tensors = {key: np.asarray(array, np.float64) for key, array in tensors.items()}
        tensors, memory = transforms.apply(plan.update, tensors, draws, state or {}, plan.code)
        update = update.model_copy(update={"tensors": tensors})
    if plan.secure:
        update = (mask or Masker())(update, plan.secure)
    return update, memory


def load_state(states: ClientStates, step: TrainClient) -> Tensors | None:
    """Returns the state that the client kept after its last turn. Returns None if clients keep
    no state, or if this worker does not have the client's state.
    """
    if not step.model.plan.keeps_state:
        return None
    assignment = step.assignment
    return states.load(assignment.run.run_id, assignment.client, assignment.after or "")


def save_state(states: ClientStates, step: TrainClient, kept: Tensors) -> None:
    """Save the client's state after a training. Call this function before the update is sent."""
    if step.model.plan.keeps_state:
        assignment = step.assignment
        after = step.assignment.after or ""
        name = state_name(after, assignment.turn, step.base_version)
        states.save(assignment.run.run_id, assignment.client, name, kept, after)


def _origin(assignment: Assignment, worker: str, base_version: int) -> dict[str, Any]:
    """Returns the fields with which an answer names its turn and its worker."""
    return {
        "run": assignment.run,
        "update_id": assignment.assignment_id,
        "client": assignment.client,
        "turn": assignment.turn,
        "base_version": base_version,
        "worker": worker,
    }


def initial_update(assignment: Assignment, worker: str, weights: Tensors) -> ClientUpdate:
    """Returns the answer to a turn that asks for the weights of version 0."""
    origin = _origin(assignment, worker, 0)
    return ClientUpdate(**origin, sends="initial", examples=0, tensors=weights)


def failed_update(
    assignment: Assignment, worker: str, base_version: int, error: BaseException
) -> ClientFailed:
    """Returns the message that reports a failed training, with this error as the reason. The
    traceback is only logged here, because it may show a site's code.
    """
    show_once(error)
    return ClientFailed(**_origin(assignment, worker, base_version), reason=describe(error))


def passed_turn(assignment: Assignment, worker: str, was_lost: bool = False) -> Envelope:
    """Returns the answer with which a worker leaves a turn to the others."""
    answer = assignment.passed_by(worker)
    return Envelope.of(answer, {PASSED: 1, RETURNED: 1} if was_lost else {PASSED: 1})


def upload_bytes(plan: Plan, model: Tensors) -> int:
    """Returns the size in bytes of an update of this model, before the client has made any
    extras.
    """
    if not plan.asks:  # SCAFFOLD's clients answer the extras that they receive with as many
        model = model_groups(model)
    sent = transforms.sent_spec(plan.update or (), spec(without_received(model)), plan.code)
    if plan.secure:
        sent = masked_spec(model, bool(plan.secure.signed))
    return sum(math.prod(shape) * DTYPES[dtype].itemsize for dtype, shape in sent.values())


def payload_bytes(tensors: Tensors) -> int:
    """Returns the size of a message's tensors, which a simulated network must transfer."""
    return sum([array.nbytes for array in tensors.values()])


def delta(local: Tensors, base: Tensors) -> Tensors:
    """Returns the update. For ``trainable`` tensors, the update has the trained weights minus the
    base version. For ``non_trainable`` tensors, the update has their values.
    """
    return {
        name: np.asarray(np.subtract(array, base[name])) if name.startswith("trainable/") else array
        for name, array in local.items()
    }
