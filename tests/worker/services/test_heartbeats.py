"""What a worker says of its work: long trainings, each now and then, and that it lives."""

from fluffle.schemas.hang_timeout import FIRST_WARNING_S
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.transfer_progress import TransferProgress
from fluffle.worker.services.heartbeats import AGAIN_S, LONG_S, Heartbeats, LongTraining
from fluffle.worker.training.progress import WorkPhase, begin_phase


def test_a_turn_without_its_model_is_told_only_during_a_transfer() -> None:
    now = [0.0]
    at_work = Heartbeats(lambda: now[0])
    with at_work.on("7"):
        begin_phase(WorkPhase.DOWNLOAD)
        now[0] = LONG_S
        assert at_work.news() == []
        assert at_work.news(TransferProgress("downloading", 1, 9, 9)) == [
            LongTraining("7", PauseReport(0))
        ]


def test_only_trainings_that_take_long_are_told_and_not_again_at_once() -> None:
    # Given one training that is over soon, and two of one client's that are not
    now = 0.0
    at_work = Heartbeats(lambda: now)
    with at_work.on("short"):
        assert at_work.news() == []
    with at_work.on("7"), at_work.on("7"):
        # Then they are told once they have taken long, and again much later
        assert at_work.news() == []
        now = LONG_S
        assert at_work.news() == [LongTraining("7", PauseReport(0))] * 2
        now = AGAIN_S
        assert at_work.news() == []
        now = AGAIN_S + LONG_S
        assert at_work.news() == [LongTraining("7", PauseReport(int(AGAIN_S)))] * 2
    # And a worker that has nothing to tell says that it is there
    assert at_work.news() == []
    now += AGAIN_S
    assert at_work.news() == [None]
    assert at_work.news() == []


def test_a_worker_gives_up_only_if_all_its_trainings_hang() -> None:
    now = 0.0
    at_work = Heartbeats(lambda: now)
    assert at_work.if_all_hang() == []
    with at_work.on("7"):
        assert at_work.if_all_hang() == []
        now = FIRST_WARNING_S
        with at_work.on("8"):
            assert at_work.if_all_hang() == []
        assert at_work.if_all_hang() == ["7"]
