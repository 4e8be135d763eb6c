"""What counts as progress, and what the log says about work that stands still."""

from fluffle.broker.transfer_meter import TransferMeter
from fluffle.schemas.hang_timeout import FIRST_WARNING_S
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.transfer_progress import TransferProgress
from fluffle.worker.services.hang_watchdog import HangWatchdog, WarningTimeout
from fluffle.worker.training.progress import (
    Steps,
    WorkPhase,
    WorkProgress,
    begin_phase,
    count_steps,
    track_progress,
)


class Watched:
    """A watch whose clock the test sets."""

    def __init__(self, work_progress: WorkProgress, patience: WarningTimeout | None = None) -> None:
        self.now = 0.0
        self.watch = HangWatchdog(
            work_progress, "version 7", patience or WarningTimeout(30, ""), lambda: self.now
        )
        self.watch.look(None)

    def after(self, seconds: float, transfer: TransferProgress | None = None) -> PauseReport:
        self.now += seconds
        return self.watch.look(transfer)


def test_further_steps_are_expected_only_inside_a_loop_whose_steps_are_short() -> None:
    with track_progress() as work_progress:
        watched = Watched(work_progress)
        assert watched.after(200) == PauseReport(200)
        with count_steps(Steps()) as steps:
            batches = steps.of(range(9))
            next(batches)
            assert watched.after(5) == PauseReport(0)
            next(batches)
            assert watched.after(5) == PauseReport(0, has_steps=True)
            assert watched.after(200) == PauseReport(200, has_steps=True)
            next(batches)
            assert watched.after(5) == PauseReport(0)
        with count_steps(lambda: 2):
            assert watched.after(5) == PauseReport(0, has_steps=True)
        assert watched.after(5) == PauseReport(0)
        assert watched.watch.without_computation() == PauseReport(int(watched.now))


def test_a_transfer_that_begins_again_moves_only_beyond_its_earlier_bytes() -> None:
    def sent(meter: TransferMeter, size: int) -> TransferProgress:
        meter.add(size)
        return meter.progress()._replace(furthest=meter.furthest)

    with track_progress() as work_progress:
        begin_phase(WorkPhase.UPLOAD)
        watched = Watched(work_progress)
        first = TransferMeter("uploading", 10**9)
        assert watched.after(50, sent(first, 100)).seconds == 0
        second = TransferMeter("uploading", 10**9, first)
        assert watched.after(50, sent(second, 100)).seconds == 50
        assert watched.after(50, sent(second, 1)).seconds == 0
        assert watched.watch.without_computation().seconds == 0
        # The bytes of another slot do not move a training.
        begin_phase(WorkPhase.TRAINING)
        watched.after(0)
        assert watched.after(9, sent(second, 1)).seconds == 9


def test_a_slot_that_waits_for_another_moves_as_long_as_that_one_does() -> None:
    ahead, behind = WorkProgress(), WorkProgress()
    behind.counter = lambda: None
    training, waiting = Watched(ahead), Watched(behind)
    ahead.beats += 1
    training.after(5)
    assert waiting.after(5).seconds == 0
    training.after(5)
    assert waiting.after(5).seconds == 5


def test_the_log_warns_of_a_long_pause_again_when_it_has_doubled(said: list[str]) -> None:
    patience = WarningTimeout(30, "Restart.")
    with track_progress() as work_progress:
        # Given work that trains nothing, and a first training with a pause of 20 s
        Watched(work_progress, patience).watch.end()
        assert patience.seconds == FIRST_WARNING_S
        begin_phase(WorkPhase.TRAINING)
        first = Watched(work_progress, patience)
        first.after(20)
        first.watch.end()
        # When the next one stands still
        second = Watched(work_progress, patience)
        lines = []
        for seconds in (59, 1, 59, 1):
            second.after(seconds)
            lines.append(len(said))
        begin_phase(WorkPhase.ENCODING)
        second.after(5)
    # Then the log says so after three and six times as long, and when the pause ends
    assert lines == [0, 1, 1, 2]
    for line, seconds in zip(said, (60, 120, 125), strict=True):
        assert "version 7" in line
        assert f"{seconds} s" in line
    assert not second.watch.hang
