"""Several runs on one worker: each gets its share of slots, and none waits for another's model."""

import threading
from collections import Counter

import pytest

from fluffle.worker.services.turn_limiter import TurnLimiter

TURNS = 400


@pytest.mark.slow
@pytest.mark.parametrize("places", [1, 2, 3])
@pytest.mark.parametrize("threads", [(1, 1), (1, 8), (2, 3, 8)], ids=str)
def test_runs_that_have_work_get_as_many_turns_whatever_they_ask_for(
    places: int, threads: tuple[int, ...]
) -> None:
    # Given runs with so many turns waiting at all times, each more than there are places
    turn_limiter = TurnLimiter(places)
    threads = tuple(max(one, places + 1) for one in threads)
    enough, lock = threading.Event(), threading.Lock()
    order: list[int] = []
    inside, most = 0, 0

    def take_turns(run: int) -> None:
        nonlocal inside, most
        while turn_limiter.enter(run, enough):
            with lock:
                inside += 1
                most = max(most, inside)
                order.append(run)
            # A turn takes its time until everybody else is back in the queue
            lingering.wait(0.001)
            with lock:
                inside -= 1
            turn_limiter.leave(run)
            if len(order) >= TURNS:
                enough.set()

    lingering = threading.Event()
    started = [
        threading.Thread(target=take_turns, args=(run,))
        for run, many in enumerate(threads)
        for _ in range(many)
    ]
    for thread in started:
        thread.start()
    for thread in started:
        thread.join()
    # Then they got the same number, and no more were inside than there are places
    got = Counter(order[:TURNS])
    assert most <= places
    assert min(got.values()) > 0.5 * max(got.values()), got


def test_a_run_without_work_leaves_the_others_all_places() -> None:
    turn_limiter = TurnLimiter(2)
    assert turn_limiter.enter("a")
    assert turn_limiter.enter("a")
    turn_limiter.leave("a")
    assert turn_limiter.enter("a")


def test_who_waits_for_a_model_gives_its_place_away_and_has_it_back() -> None:
    # Given a turn that is inside
    turn_limiter = TurnLimiter(1)
    assert turn_limiter.enter("a")
    # When it waits for something else, another run gets in
    with turn_limiter.aside("a"):
        assert turn_limiter.enter("b")
        turn_limiter.leave("b")
    # Then it has its place again: nobody else gets in, and whoever is told to stop leaves
    stop = threading.Event()
    stop.set()
    assert not turn_limiter.enter("b", stop)
    turn_limiter.leave("a")
    assert turn_limiter.enter("b")


def test_the_run_with_fewer_turns_inside_goes_first() -> None:
    # Given two places that run a has, and a queue in which it waits first
    turn_limiter = TurnLimiter(2)
    assert turn_limiter.enter("a")
    assert turn_limiter.enter("a")
    order: list[str] = []

    def wait(run: str) -> None:
        turn_limiter.enter(run)
        order.append(run)
        turn_limiter.leave(run)

    waiting = []
    for number, run in enumerate(["a", "a", "b"], 1):
        waiting.append(threading.Thread(target=wait, args=(run,)))
        waiting[-1].start()
        while len(turn_limiter._waiting) < number:
            pass
    # When one place becomes free
    turn_limiter.leave("a")
    for thread in waiting:
        thread.join()
    # Then b's turn, the last to come, was the first
    assert order[0] == "b"
