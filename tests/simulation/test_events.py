"""Scheduled events and their log."""

from pathlib import Path

from fluffle.simulation.events import Clock, EventLog, Events


def test_a_line_has_the_time_of_its_event_and_not_of_its_writing(tmp_path: Path) -> None:
    clock = Clock()
    log = EventLog(tmp_path / "events.jsonl", clock)
    log.note("start", client="1")
    clock.jump(2.5)
    log.note("arrived", client="1")
    clock.jump(9.0)
    log.close()
    assert (tmp_path / "events.jsonl").read_text().splitlines() == [
        '{"at":0.0,"event":"start","client":"1"}',
        '{"at":2.5,"event":"arrived","client":"1"}',
    ]


def test_an_event_is_next_only_if_nothing_else_is_due_at_its_time() -> None:
    clock = Clock()
    events = Events(clock)
    assert events.is_next(0.0)
    assert not events.is_next(1.0)
    events.at(1.0, lambda: None, "subject")
    assert events.is_next(0.0)
    clock.jump(1.0)
    assert not events.is_next(1.0)
