"""The properties of the table of a site's states."""

from typing import get_args

import pytest

from fluffle.site.service import state_machine
from fluffle.site.service.state_machine import (
    RETRYING,
    TIMEOUTS_S,
    TRANSITIONS,
    Event,
    SiteStateMachine,
    State,
)
from tests.site.published_models import RESTARTED, model_of

STATES = set(get_args(State))
MODEL = model_of(3)


class Site(SiteStateMachine):
    def __init__(self, state: State = "idle") -> None:
        self.now = 0.0
        super().__init__(lambda: self.now)
        self.state = state

    def after(self, *events: Event) -> State:
        for event in events:
            self.move(event, MODEL)
        return self.state


def test_each_state_is_explained_and_leads_to_all_others() -> None:
    assert set(TRANSITIONS) == set(get_args(Event))
    for state in STATES:
        assert f"\n{state}  " in state_machine.__doc__
        reached = {state}
        for _ in STATES:
            reached |= {Site(one).after(event) for one in reached for event in TRANSITIONS}
        assert reached == STATES


def test_no_state_keeps_a_site_from_a_model_that_it_accepts() -> None:
    assert {Site(state).after("admit", "accept", "train") for state in STATES} == {"training"}


def test_a_site_tries_again_only_a_model_that_got_no_update() -> None:
    trains = "admit", "accept", "train"
    for state in STATES:
        assert Site(state).after("admit", "refuse") in RETRYING
        assert Site(state).after("admit", "decline") in RETRYING
        assert Site(state).after(*trains, "withhold") in RETRYING
        assert Site(state).after(*trains, "decline", "refuse", "answer") in RETRYING
        assert Site(state).after(*trains, "answer") not in RETRYING
        for event in ("await list", "exclude", "validate", "await best", "end run"):
            assert Site(state).after(event) not in RETRYING


def test_a_leader_is_told_a_reason_once_until_the_site_accepts_a_model() -> None:
    site = Site("admitted")
    assert site.decline(model_of(0, tensors={}), "no approval")
    assert site.decline(MODEL, "no approval")
    site.after("refuse", "admit", "join")
    assert not site.decline(model_of(4), "no approval")
    site.after("accept")
    assert site.decline(MODEL, "no approval")
    assert site.decline(MODEL, "no state")
    assert site.decline(model_of(3, run=RESTARTED), "no state")


@pytest.mark.parametrize("event", TRANSITIONS)
def test_only_a_new_list_saves_an_unlisted_site_from_its_timeout(event: Event) -> None:
    site = Site()
    site.after("await list")
    site.now = TIMEOUTS_S["await list"]
    site.after(event)
    assert not site.has_timed_out("unlisted")
    site.now += 1
    assert site.has_timed_out("unlisted") == (event not in ("admit", "validate", "exclude"))


def test_the_wait_for_the_best_version_begins_anew_with_each_model() -> None:
    site = Site()
    for _ in range(2):
        site.after("await best")
        site.now += TIMEOUTS_S["await best"]
        assert not site.has_timed_out("awaiting best")
    site.now += 1
    assert site.has_timed_out("awaiting best")
