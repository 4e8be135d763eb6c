"""Stores the state that a site keeps between its turns, such as personal layers or the optimizer's
state.

A pooled client may train on any worker, so the server names the state of each turn
(``fluffle.worker.services.client_state_store``). A site's state exists only at the site, so the
site itself chooses the state with which it continues::

    state(v, a) = the result of training version v, attempt a, from the newest earlier state

    load(v, a) ─> train ─> save(v, a), durable ─> submit (confirmed)
                     a                         b
    crash at a      There is no new state. The turn is trained from the same state again.
    crash at b      The turn is trained from the same state again, and gives the same new state and
                    the same update. The update counts once.
    missed versions have no state. The site continues from its newest state.
    rejected or lost updates keep their state, because the training took place.
    if the run continues from an older version (a restored ledger), newer states are deleted.

So a state depends only on the site's turns, and not on the number of its restarts.
A state that must match the counted updates is in ``counted_states``.
"""

from fluffle.schemas import GlobalModel, Plan, Tensors
from fluffle.site.service.counted_states import CountedStates
from fluffle.worker.services.client_state_store import ClientStates

#: The version and the attempt.
Attempt = tuple[int, int]


def has_separate_model(plan: Plan) -> bool:
    """Returns whether a site's state has a whole model, which it stores instead of a version."""
    return plan.training.algorithm == "ditto"


def state_for(states: ClientStates, model: GlobalModel, site: str) -> Tensors | None:
    """Returns the state with which a site trains or measures this model; None if the plan keeps
    none, or if it is lost.
    """
    if model.plan.keeps_with_server:
        return CountedStates(states, model, site).load()
    if model.plan.keeps_state:
        return SiteStates(states, model.run.run_id, site).load((model.version, model.attempt))
    return None


class SiteStates:
    """Stores the states of one site in one run. Each state is safely on disk before the update
    is sent.
    """

    def __init__(self, states: ClientStates, run_id: str, client: str) -> None:
        self._states = states
        self._whose = run_id, client

    def load(self, turn: Attempt) -> Tensors | None:
        """Returns the state that the site has before this turn. The result is empty before the
        first turn, and None if the state is lost.

        Raises: UserError if the state cannot be read.
        """
        before = self._before(turn)
        return None if before is None else self._states.load(*self._whose, before)

    def save(self, turn: Attempt, state: Tensors) -> None:
        """Save the state that the site has after this turn. Saving a state twice is harmless."""
        name = _name(turn)
        after = self._before(turn) or ""
        for old, made_from in self._states.names(*self._whose).items():
            if _turn(old) > turn or (old == name and made_from != after):
                self._states.drop(*self._whose, old)
        self._states.save(*self._whose, name, state, after)

    def _before(self, turn: Attempt) -> str | None:
        kept = self._states.names(*self._whose)
        older = [_turn(name) for name in kept if _turn(name) < turn]
        if older:
            return _name(max(older))
        return "" if all(made_from == "" for made_from in kept.values()) else None


def _name(turn: Attempt) -> str:
    version, attempt = turn
    return f"v{version}.{attempt}"


def _turn(name: str) -> Attempt:
    version, _, attempt = name[1:].partition(".")
    return int(version), int(attempt)
