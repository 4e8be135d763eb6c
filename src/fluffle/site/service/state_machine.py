"""Knows the state of a site's service. ``TRANSITIONS`` has all changes of this state.

=============  =====================================================================================
idle           waits for a run
unlisted       is not in the run's list of sites, and ends unless a new list comes in time
excluded       cannot take part until the next model: it is not listed, or cannot read its data
validating     never trains in this run, and waits for the request to measure the chosen version
admitted       is in the run's list, and checks or downloads a model, or waits for the next one
refused        does not train the newest model, because of its policy or its login
declined       lacks the task, an approval or its state, and has told the leader
training       trains a version
withheld       has trained the newest model, but the policy has not let the update leave
measuring      measures the last version of a run that is over
awaiting best  has the last version, and waits for the best one
=============  =====================================================================================
"""

import time
from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Literal, get_args

from fluffle.schemas import GlobalModel

State = Literal[
    "idle", "unlisted", "excluded", "validating", "admitted", "refused", "declined", "training",
    "withheld", "measuring", "awaiting best",
]  # fmt: skip
Event = Literal[
    "await list", "exclude", "validate", "admit", "refuse", "decline", "join", "accept", "train",
    "answer", "withhold", "measure last", "await best", "end run",
]  # fmt: skip


def _from_all(to: State, but: tuple[State, ...] = ()) -> dict[State, State]:
    """The states in ``but`` take the event, too, but stay as they are."""
    return {state: state if state in but else to for state in get_args(State)}


#: For each event: the states that take it, each with the next state. Other states ignore it.
TRANSITIONS: Mapping[Event, Mapping[State, State]] = {
    # Further models without the site do not prolong its wait.
    "await list": {state: "unlisted" for state in get_args(State) if state != "unlisted"},
    "exclude": _from_all("excluded"),
    "validate": _from_all("validating"),
    # A site stays declined until it accepts a model, so that the leader is told only once.
    "admit": _from_all("admitted", but=("declined",)),
    "refuse": {"admitted": "refused", "declined": "declined"},
    "decline": {"admitted": "declined", "declined": "declined", "training": "declined"},
    "join": {"admitted": "admitted", "declined": "declined"},
    "accept": {"declined": "admitted"},
    "train": {"admitted": "training"},
    # An approval can end during a training. The site has then declined, and sends no update.
    "answer": {"training": "admitted"},
    "withhold": {"training": "withheld"},
    # A site that was never listed must end with its error, even if the run ends first.
    "measure last": _from_all("measuring", but=("unlisted",)),
    "await best": {state: "awaiting best" for state in get_args(State) if state != "unlisted"},
    "end run": _from_all("idle", but=("unlisted",)),
}
#: In these states, the site tries the newest model again after a decision or a change of policy.
RETRYING: Collection[State] = ("refused", "declined", "withheld")
#: The events that begin a wait, with its seconds. Within the first time, a restarted aggregator
#: publishes its new list. The second time begins anew with each model.
TIMEOUTS_S: Mapping[Event, float] = {"await list": 30.0, "await best": 90.0}
#: What the site does after an event, as the end of a sentence. Other events keep the last text.
ACTIVITIES: Mapping[Event, str] = {
    "exclude": "takes no part: {reason}",
    "validate": "only validates, and waits for the chosen version of run {run}",
    "refuse": "takes no part: {reason}",
    "join": "takes part in run {run}",
    "train": "trains version {version} of run {run}",
    "answer": "waits for version {next_version} of run {run}",
    "withhold": "waits for version {next_version} of run {run}",
    "measure last": "measures the last version of run {run}",
    "end run": "waits for a run",
}


class SiteStateMachine:
    """The state of a site's service, and the values that belong to this state."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.state: State = "idle"
        #: See ``ACTIVITIES``. Any thread may read it.
        self.activity = ACTIVITIES["end run"]
        #: The last reason why the site could not take part.
        self.reason = ""
        self._clock = clock
        self._until = inf
        #: In the state "declined": which leader was told, in which phase, and what.
        self._told: object = None

    def move(self, event: Event, model: GlobalModel, reason: str = "") -> bool:
        """Apply an event that concerns this model. Returns False if the state ignores it."""
        after = TRANSITIONS[event].get(self.state)
        if after is None:
            return False
        if after != self.state:
            self.state, self._until, self._told = after, inf, None
        if event in TIMEOUTS_S:
            self._until = self._clock() + TIMEOUTS_S[event]
        self.reason = reason or self.reason
        if event in ACTIVITIES:
            self.activity = ACTIVITIES[event].format(
                run=model.run.run_id,
                version=model.version,
                next_version=model.version + 1,
                reason=reason.rstrip("."),
            )
        return True

    def decline(self, model: GlobalModel, why: str) -> bool:
        """Apply the event "decline". Returns whether the model's leader has yet to be told why."""
        self.move("decline", model)
        before, self._told = self._told, (model.run, model.asks_for_weights, why)
        return self._told != before

    def has_timed_out(self, state: State) -> bool:
        """Returns whether the site is in this state, and its wait is over."""
        return self.state == state and self._clock() > self._until
