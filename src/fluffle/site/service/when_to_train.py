"""Pure functions that decide whether a site needs to train a model."""

from typing import NamedTuple

from fluffle.schemas import Assignment, GlobalModel
from fluffle.schemas.decoded_headers import ModelHeaders
from fluffle.schemas.messages import model_order
from fluffle.schemas.wire.verdict_headers import answered_in


class Attempt(NamedTuple):
    """One publication of a version. Later ones are greater."""

    version: int
    number: int


NO_ATTEMPT = Attempt(-1, 0)


class SentUpdate(NamedTuple):
    """An update's turn, and the newest version at the time when the update had left."""

    turn: Assignment
    newest_version: int


def last_answered(site: str, model: GlobalModel, newest: ModelHeaders, known: Attempt) -> Attempt:
    """Returns the last attempt that needs no more training. known: the same, before this model."""
    if model.version < known.version:  # a new leader has continued from an older copy
        known = NO_ATTEMPT
    sites = (model.plan.residents or "").split()
    if newest.order == model_order(model.headers()) and site in answered_in(
        sites, newest.answered_marks
    ):
        # A second update cannot count. It would use up budgets, and have new noise.
        return max(known, Attempt(model.version, model.attempt))
    return known


def needs_training(
    model: GlobalModel, newest: ModelHeaders, answered: Attempt, pending: SentUpdate | None
) -> bool:
    """answered: see ``last_answered``. pending: the site's last update, if it has no verdict."""
    if model.asks_for_weights or (pending and _replaces_state(pending, model, newest)):
        return False
    return Attempt(model.version, model.attempt) > answered


def _replaces_state(pending: SentUpdate, model: GlobalModel, newest: ModelHeaders) -> bool:
    """Returns whether the update is about to replace the state that this model names. The site
    then waits for the version with this update, or for a further attempt.
    """
    if model.site_states is None or model.attempt:
        return False
    turn = pending.turn
    may_count = not newest.is_too_stale(model.version - turn.version)
    # One more version may have been made while the update waited in the queue.
    is_from_before = model.run == turn.run and model.version <= pending.newest_version + 1
    return may_count and is_from_before and model.state_of(turn.client) == turn.after
