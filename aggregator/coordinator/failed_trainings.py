"""Remembers trainings that gave no usable update, to tell a bad client from a run that cannot
continue.

A training has *failed* here if it has reported an error, or if its update was rejected for a reason
in ``OF_THE_TRAINING``.
"""

from collections.abc import Iterable

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import ClientFailed, ClientUpdate, Experiment
from fluffle.schemas.codec import one_line

#: If a version needs clients that have failed, they get new turns until as many trainings have
#: failed in a row as clients train at the same time, but at least and at most these numbers.
MIN_TRIES = 3
MAX_TRIES = 30
#: After so many failures in a row, the coordinator does not try all remaining clients.
MAX_FAILURES = 100


class FailedTrainings:
    """The failed trainings of pooled clients since the last counted update."""

    SAVED = saved_fields(
        "in_a_row", "_clients", "_last_client", "_last_reason", "_next_turn", _failed_on=None,
        _worker_of=None,
    )  # fmt: skip

    def __init__(self, concurrency: int) -> None:
        self.in_a_row = 0
        self._tries = max(MIN_TRIES, min(concurrency, MAX_TRIES))
        self._clients: set[str] = set()
        self._last_client = ""
        self._last_reason = ""
        #: The number of the first turn that was issued after the first of these failures.
        self._next_turn = 0

    def add(self, answer: ClientFailed | ClientUpdate, reason: str, next_turn: int) -> None:
        """Count a failed training. next_turn: the number of the next turn."""
        if not self.in_a_row:
            self._next_turn = next_turn
        self.in_a_row += 1
        self._clients.add(answer.client)
        self._last_client = answer.client
        self._last_reason = one_line(reason)

    def end_row(self) -> None:
        """Count from 0 again."""
        self.in_a_row = 0
        self._clients.clear()

    @property
    def tried_enough(self) -> bool:
        """Whether clients that have failed should get no further turns."""
        return self.in_a_row >= self._tries

    def tried_enough_clients(self, clients: int) -> bool:
        """As ``tried_enough``, but each client counts once. clients: the number of all clients."""
        return self.tried_enough and len(self._clients) >= min(self._tries, clients)

    def all_seem_to_fail(self, open_turns: Iterable[int]) -> bool:
        """Returns whether it is useless to try further clients. open_turns: their numbers.

        Failures are often quicker than trainings. So the result is False while a turn is open that
        is older than these failures.
        """
        return self.in_a_row >= MAX_FAILURES and all(turn >= self._next_turn for turn in open_turns)

    def explain(self, experiment: Experiment, updates: int) -> str:
        """Returns why the run ends. updates: the number of updates in the open buffer."""
        if not updates:
            return f"{self.in_a_row} trainings failed in a row: {self._last_reason}"
        needs = required_updates(experiment, without_failed=True)
        return (
            f"too few clients can train: a version needs {needs}, but has only "
            f"{updates}. Client {self._last_client} failed: {self._last_reason}"
        )


def required_updates(experiment: Experiment, without_failed: bool = False) -> str:
    """Returns how many updates a version needs, with the key that requires this number.

    without_failed: if all missing clients have failed.
    """
    aggregation = experiment.aggregation
    least = experiment.min_updates_without_failed if without_failed else experiment.min_updates
    if aggregation.on_deadline not in (("step", "extend") if without_failed else ("step",)):
        return f"its whole quorum (aggregation.on_deadline = {aggregation.on_deadline!r})"
    if least == aggregation.min_updates:
        return f"{least} updates (aggregation.min_updates)"
    if (secure := experiment.secure_aggregation) and least == secure.min_clients:
        return f"{least} updates (secure_aggregation.min_clients)"
    return f"{least} updates, for {aggregation.strategy} {aggregation.needs(least)}"
