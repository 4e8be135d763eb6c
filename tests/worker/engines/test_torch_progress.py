"""Another thread sees the steps of the PyTorch engine, and where the user's code hangs."""

from contextlib import closing
from pathlib import Path

import pytest

from fluffle.schemas.hang_timeout import FIRST_WARNING_S
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.worker.services.slot_processes import ProcessTrainer, SlotProcesses
from tests.worker.engines.hangs import JOB, check_hang, hanging, look_later, plan_of

pytest.importorskip("torch")

pytestmark = pytest.mark.extras


@pytest.mark.parametrize("measures", [False, True])
def test_a_hang_in_the_users_code_is_seen_with_its_step_and_its_line(
    tmp_path: Path, said: list[str], measures: bool
) -> None:
    check_hang(tmp_path, said, "torch", measures)


@pytest.mark.nightly
def test_a_slot_sees_the_steps_of_its_process(tmp_path: Path) -> None:
    with closing(SlotProcesses(1)) as processes:
        trainer = ProcessTrainer(plan_of("torch", tmp_path), processes)
        base = trainer.initial()
        trainer.train(base, JOB)
        with hanging(tmp_path, lambda: trainer.train(base, JOB)) as (watch, now):
            assert look_later(watch, now) == PauseReport(int(FIRST_WARNING_S), has_steps=True)
