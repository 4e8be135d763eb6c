"""What counts as progress, and what the log says about work that stands still."""

from __future__ import annotations

from fluffle.broker.transfer_meter import Meter
from fluffle.schemas.hang_timeout import FIRST_WARNING_S
from fluffle.schemas.wire.stall_header import Stillness
from fluffle.schemas.wire.transfer_progress import Progress
from fluffle.worker.services.hang_watchdog import Patience, Watch
from fluffle.worker.training.progress import Pulse, Steps, Stretch, beating, begin, counting


class Watched:
    """A watch whose clock the test sets."""

    def __init__(self, pulse: Pulse, patience: Patience | None = None) -> None:
        self.now = 0.0
        self.watch = Watch(pulse, "version 7", patience or Patience(30, ""), lambda: self.now)
        self.watch.look(None)

    def after(self, seconds: float, transfer: Progress | None = None) -> Stillness:
        self.now += seconds
        return self.watch.look(transfer)


def test_further_steps_are_expected_only_inside_a_loop_whose_steps_are_short() -> None:
    with beating() as pulse:
        watched = Watched(pulse)
        assert watched.after(200) == Stillness(200)
        with counting(Steps()) as steps:
            batches = steps.of(range(9))
            next(batches)
            assert watched.after(5) == Stillness(0)
            next(batches)
            assert watched.after(5) == Stillness(0, has_steps=True)
            assert watched.after(200) == Stillness(200, has_steps=True)
            next(batches)
            assert watched.after(5) == Stillness(0)
        with counting(lambda: 2):
            assert watched.after(5) == Stillness(0, has_steps=True)
        assert watched.after(5) == Stillness(0)
        assert watched.watch.without_computation() == Stillness(int(watched.now))


def test_a_transfer_that_begins_again_moves_only_beyond_its_earlier_bytes() -> None:
    def sent(meter: Meter, size: int) -> Progress:
        meter.add(size)
        return meter.progress()._replace(furthest=meter.furthest)

    with beating() as pulse:
        begin(Stretch.UPLOAD)
        watched = Watched(pulse)
        first = Meter("uploading", 10**9)
        assert watched.after(50, sent(first, 100)).seconds == 0
        second = Meter("uploading", 10**9, first)
        assert watched.after(50, sent(second, 100)).seconds == 50
        assert watched.after(50, sent(second, 1)).seconds == 0
        assert watched.watch.without_computation().seconds == 0
        # The bytes of another slot do not move a training.
        begin(Stretch.TRAINING)
        watched.after(0)
        assert watched.after(9, sent(second, 1)).seconds == 9


def test_a_slot_that_waits_for_another_moves_as_long_as_that_one_does() -> None:
    ahead, behind = Pulse(), Pulse()
    behind.counter = lambda: None
    training, waiting = Watched(ahead), Watched(behind)
    ahead.beats += 1
    training.after(5)
    assert waiting.after(5).seconds == 0
    training.after(5)
    assert waiting.after(5).seconds == 5


def test_the_log_warns_of_a_long_pause_again_when_it_has_doubled(said: list[str]) -> None:
    patience = Patience(30, "Restart.")
    with beating() as pulse:
        # Given work that trains nothing, and a first training with a pause of 20 s
        Watched(pulse, patience).watch.end()
        assert patience.seconds == FIRST_WARNING_S
        begin(Stretch.TRAINING)
        first = Watched(pulse, patience)
        first.after(20)
        first.watch.end()
        # When the next one stands still
        second = Watched(pulse, patience)
        lines = []
        for seconds in (59, 1, 59, 1):
            second.after(seconds)
            lines.append(len(said))
        begin(Stretch.ENCODING)
        second.after(5)
    # Then the log says so after three and six times as long, and when the pause ends
    assert lines == [0, 1, 1, 2]
    for line, seconds in zip(said, (60, 120, 125), strict=True):
        assert "version 7" in line
        assert f"{seconds} s" in line
    assert not second.watch.standstill
