"""Secure aggregation in every order: leaders, helpers and clients that die, and messages that wait.

A schedule is a list of small steps that hypothesis draws and makes smaller where one goes wrong.
``FLUFFLE_SCHEDULES=10000`` tries so many.
"""

import os
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Literal

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.verify import verify
from fluffle.helper.ledger import HelperLedger
from tests.aggregator.strategies.masked_run import Ward, experiment

#: send: a client answers. lead: all that is there is taken in. help: a request is answered. wait:
#: past the deadline. lead dies, help
#: dies: without a word, and another comes. nobody: a client takes its turn and dies.
Step = Literal["send", "nobody", "lead", "help", "wait", "lead dies", "help dies"]
STEPS: tuple[Step, ...] = (
    *("send", "send", "send", "nobody", "lead", "lead", "help", "wait", "lead dies", "help dies"),
)
SCHEDULES = st.lists(st.sampled_from(STEPS), min_size=8, max_size=30)
#: The leader dies after the deadline has closed a buffer without its quorum. Few drawn schedules
#: have this, and only such a buffer could take more updates.
REOPENING: list[Step] = ["send", "send", "send", "lead", "wait", "lead", "help", "lead dies"]
#: A machine may be slow.
BUSY: dict[str, Any] = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
#: So often everybody does what is due before a run has to be over.
_ENDINGS = 60


def happen(ward: Ward, step: Step) -> None:
    match step:
        case "send" | "nobody":
            turns = ward.worker.receive_assignment(0.0)
            if turns is not None:
                ward.answer(turns, step == "send")
        case "lead":
            ward.settle()
        case "help":
            ward.helper.pump(0.0)
        case "wait":
            ward.now += 7.0
        case "lead dies":
            ward.crash()
            ward.start(settle=False)
        case "help dies":
            ward.helper_dies()


def holds(steps: list[Step]) -> None:
    """No id is unmasked twice, and no buffer is lost."""
    with tempfile.TemporaryDirectory() as folder:
        # Given a run of six clients, with a deadline that may close a buffer of three
        tables = {
            "aggregation": {"quorum": 4, "deadline_s": 5.0, "hold_s": 3.0},
            "participation": {"assignment_deadline_s": 20.0},
        }
        ward = Ward(Path(folder), experiment(**tables))

        # When anything happens, and then everybody does what is due
        for step in steps:
            if ward.service.outcome is None:
                happen(ward, step)
        for _ in range(_ENDINGS):
            if ward.service.outcome is not None:
                break
            for step in ("send", "send", "send", "lead", "help", "lead", "wait"):
                happen(ward, step)
            ward.settle(helps=True)

        # Then the run is over, each counted update was unmasked in the one set of its version,
        # and no other ever was
        assert ward.service.outcome == "finished"
        ward.crash()
        ward.helper.close()
        with (
            closing(LedgerReader(ward.folder / "run")) as ledger,
            closing(HelperLedger(ward.folder / "helper")) as remembered,
        ):
            assert verify(ledger) == []
            counted = dict(
                ledger.query("SELECT update_id, version FROM updates WHERE disposition = 'counted'")
            )
            sets = remembered.unmasked()
            assert set(sets) == set(counted)
            assert len({(counted[i], sets[i]) for i in counted}) == 2
            # Not even one that nothing came of
            assert remembered.answered() == 2


@pytest.mark.slow
@given(SCHEDULES)
@example(REOPENING)
@settings(max_examples=int(os.environ.get("FLUFFLE_SCHEDULES", settings().max_examples)), **BUSY)
def test_no_id_is_unmasked_twice_and_no_buffer_is_lost_whatever_happens(steps: list[Step]) -> None:
    holds(steps)


def forgets_that_it_closed(patch: pytest.MonkeyPatch) -> None:
    """Who leads next takes more into a buffer whose masks were asked for."""
    patch.setattr(Buffer, "awaits_masks", property(lambda self: False))


def unmasks_whatever_it_is_asked_for(patch: pytest.MonkeyPatch) -> None:
    """A helper without a memory, and an aggregator that needs one."""
    forgets_that_it_closed(patch)
    patch.setattr(HelperLedger, "_taken", lambda self, members: None)


@pytest.mark.parametrize("plant", [forgets_that_it_closed, unmasks_whatever_it_is_asked_for])
def test_a_bug_that_is_planted_is_found(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        holds(REOPENING)
