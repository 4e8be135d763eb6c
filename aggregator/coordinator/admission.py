"""Decides whether the aggregator accepts a message. Each kind of message has a list of checks.
``update_admission`` has the checks of updates, which also depend on the state of the run.

A check has a name and a function that returns True if the message must be rejected. The name of the
first check that returns True is the reason for the rejection.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fluffle.schemas import (
    ClientFailed,
    ClientUpdate,
    Evaluation,
    RunStamp,
    Tensors,
    UserError,
    transforms,
)
from fluffle.schemas.messages import INITIALISE, FromWorker, assignment_id, resident_update_id
from fluffle.schemas.steps import UpdateStep
from fluffle.schemas.tensors import Array, Spec, is_float

#: Every reason to reject a message, with its meaning.
REASONS: Mapping[str, str] = {
    "undecodable": "the message is damaged, or is not a message of Fluffle",
    "incomplete": "some parts of the message never arrived",
    "too_large": "the message has far more bytes than an update of this model can have",
    "wrong_type": "this kind of message does not belong in this queue",
    "unknown_run": "the message belongs to another run",
    "forged": (
        "the update's id does not match its client and turn, or the update was not sent by this "
        "client's user on the broker"
    ),
    "no_identity": "the broker does not name the sender, but participation.identity requires this",
    "not_allowed": "the client is not in participation.residents",
    "wrong_kind": "the update contains weights instead of deltas, or deltas instead of weights",
    "no_model": "the weights of version 0 do not form a model that can be trained",
    "no_examples": "the client trained on no examples",
    "too_many_examples": (
        "the update claims more training examples than admission.max_examples, or far more than "
        "other updates"
    ),
    "unknown_version": "the update's base version does not exist",
    "too_stale": (
        "the update is staler than aggregation.max_staleness allows; to count such updates, "
        "increase this key"
    ),
    "superseded": (
        "a later update of this client was already counted, so this update started from an old "
        "state of the client"
    ),
    "repeated": "an update of this site was already counted for this version or a later version",
    "in_buffer": (
        "the buffer already has an update of this client, and secure_aggregation allows only one "
        "update"
    ),
    "too_soon": (
        "participation.selection does not allow another update of this client so soon after the "
        "last update"
    ),
    "late": "the update does not belong to the current cohort, or the run has ended",
    "wrong_shape": "the update has other names, dtypes or shapes than the model",
    "evaluated": "this version already has the largest allowed number of evaluators",
    "too_long": (
        "compared with recent updates, the norm of this update is larger than "
        "admission.norm_factor allows"
    ),
    "not_finite": "the update contains NaN, infinity or a value beyond ±1e30",
}

#: Reasons that depend on the time when the message arrived. If the aggregator has rejected a
#: message for such a reason, the message stays rejected, even after a restart.
OF_THEIR_TIME = ("late", "too_stale", "superseded", "repeated", "in_buffer", "too_soon")

#: Reasons caused by the training itself, so the next training would fail in the same way.
OF_THE_TRAINING = ("wrong_kind", "wrong_shape", "no_examples", "too_long", "not_finite")
#: Advice for users about some of these reasons.
ADVICE: Mapping[str, str] = dict.fromkeys(
    ("too_long", "not_finite"), ": try a smaller training.learning_rate"
)

#: The largest allowed value: the sum of a million such updates is still finite in float32.
LIMIT = 1e30

#: The name of a tensor: its group, then up to eight parts, because a strategy may add parts.
_MODEL_NAME = re.compile(r"(trainable|non_trainable)(/[A-Za-z0-9_.-]{1,100}){1,8}")


@dataclass(frozen=True, slots=True)
class Rules:
    """Facts about a run, for checking its messages. They never change."""

    run: RunStamp
    #: "delta" or "weights".
    sends: str
    #: The number of pooled clients, and the names of the sites.
    clients: int
    residents: Collection[str]
    max_staleness: int | None
    #: The steps that clients apply to an update before they send it.
    steps: Sequence[UpdateStep]
    #: The folder of the experiment's files.
    code: Path | None = None


INITIAL_CHECKS: Sequence[tuple[str, Callable[[ClientUpdate, Rules], bool]]] = (
    ("unknown_run", lambda u, rules: u.run.run_id != rules.run.run_id),
    ("forged", lambda u, rules: not _answers_initialise(u, rules)),
    ("wrong_kind", lambda u, _: u.sends != "initial" or not u.tensors),
    ("no_model", lambda u, _: not is_model(u.tensors)),
    ("not_finite", lambda u, _: not finite(u.tensors)),
)
#: Reasons in ``INITIAL_CHECKS`` that make it impossible to begin a run with this model.
OF_THE_MODEL = ("wrong_kind", "no_model", "not_finite")

FAILURE_CHECKS: Sequence[tuple[str, Callable[[ClientFailed, Rules], bool]]] = (
    ("unknown_run", lambda f, rules: f.run.run_id != rules.run.run_id),
    ("not_allowed", lambda f, rules: is_stranger(f, rules)),
    ("forged", lambda f, rules: not is_itself(f, rules)),
)

EVALUATION_CHECKS: Sequence[tuple[str, Callable[[Evaluation, RunStamp, int], bool]]] = (
    ("unknown_run", lambda e, run, _: e.run.run_id != run.run_id),
    ("unknown_version", lambda e, _, version: e.version > version),
)

#: Checks that the right user of the broker has sent a message. The user is None if the broker does
#: not confirm the sender.
SENDER_CHECKS: Sequence[tuple[str, Callable[[FromWorker, str | None, Collection[str]], bool]]] = (
    ("no_identity", lambda _, user, __: user is None),
    ("forged", lambda message, user, residents: _in_anothers_name(message, user, residents)),
)


def first_reason(checks: Iterable[tuple[str, Callable[..., bool]]], *of: object) -> str | None:
    """Returns the reason for rejecting a message: the name of the first check that is true for
    these arguments. None if no check is true.
    """
    for name, is_true in checks:
        if is_true(*of):
            return name
    return None


def own_id(update_id: str, run_id: str, client: str, turn: int, base_version: int) -> bool:
    """Returns whether the update has the id that its sender must use. For a pooled client, the id
    is made from the client and the turn. For a site, the id is made from the site, the version and
    the attempt.
    """
    if client.isdecimal():
        return update_id == assignment_id(run_id, turn, client)
    return turn > 0 and update_id == resident_update_id(run_id, client, base_version, turn - 1)


def restored(
    update: ClientUpdate, steps: Sequence[UpdateStep], expected: Spec, code: Path | None = None
) -> tuple[ClientUpdate, str | None]:
    """Reverse the steps that the client applied before it sent the update. Returns the restored
    update and None, or the unchanged update and the reason for rejecting it.

    expected: the names, dtypes and shapes that the strategy needs.
    """
    if not steps:
        return update, None
    try:
        tensors = transforms.restore(steps, update.tensors, expected, code)
    except ValueError:
        return update, "wrong_shape"
    if not finite(tensors):
        return update, "not_finite"
    return update.model_copy(update={"tensors": tensors}), None


def finite(tensors: Tensors) -> bool:
    """Returns whether all values are finite and within ±``LIMIT``."""
    return all(_bounded(array) for array in tensors.values() if is_float(array))


def is_model(tensors: Tensors) -> bool:
    """Returns whether these tensors can be the weights of a model. The names must be valid, and at
    least one tensor must be trainable.
    """
    return all(_MODEL_NAME.fullmatch(key) for key in tensors) and any(
        key.startswith("trainable/") and array.size > 0 and is_float(array)
        for key, array in tensors.items()
    )


def check_initial(tensors: Tensors) -> None:
    """Check that these tensors can be the weights of version 0. Raises: UserError."""
    if not (is_model(tensors) and finite(tensors)):
        raise UserError(
            "--initial: these are not the weights of a model. A model has arrays named "
            "trainable/… (at least one) and non_trainable/…, and all numbers in them are finite."
        )


def _bounded(array: Array) -> bool:
    # Comparisons with NaN are false. ``min`` and ``max`` need no temporary array. Convert to Python
    # numbers, because float16 cannot hold LIMIT.
    with np.errstate(invalid="ignore"):  # bfloat16 warns about NaN, other dtypes do not
        return array.size == 0 or (float(array.min()) > -LIMIT and float(array.max()) < LIMIT)


def is_stranger(message: ClientUpdate | ClientFailed, rules: Rules) -> bool:
    """Returns whether the message is from a site that the run does not list."""
    return not message.client.isdecimal() and message.client not in rules.residents


def is_itself(message: ClientUpdate | ClientFailed, rules: Rules) -> bool:
    """Returns whether the client exists and the update's id belongs to this client."""
    name = message.client
    if name.isdecimal() and not (str(int(name)) == name and int(name) < rules.clients):
        return False
    return own_id(message.update_id, rules.run.run_id, name, message.turn, message.base_version)


def _answers_initialise(update: ClientUpdate, rules: Rules) -> bool:
    asked = (assignment_id(rules.run.run_id, INITIALISE, "0"), INITIALISE, "0")
    return (update.update_id, update.turn, update.client) == asked


def _in_anothers_name(message: FromWorker, user: str | None, residents: Collection[str]) -> bool:
    """Returns whether the sender has no right to send this message. Sites must not send evaluations
    or messages about other clients. Messages about a site may come only from this site.
    """
    if isinstance(message, Evaluation):
        return user in residents
    concerns_residents = user in residents or message.client in residents
    return concerns_residents and message.client != user
