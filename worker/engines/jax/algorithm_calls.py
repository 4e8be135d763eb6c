"""Calls an algorithm for each lane of a bundle, and runs the requests of all lanes together.

``before`` and ``after`` are called for one lane after the other. If a call needs a further training
or a gradient, an error ends the call at this point. Then the missing results of all lanes are
computed together. After that, ``before`` or ``after`` is called again, and gets the result::

    lane 0  after ─> training: missing ──┐                    ┌─> after ─> training ─> After
    lane 1  after ─> training: missing ──┴─> both together ───┴─> after ─> training ─> After
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Literal

from fluffle.schemas import Tensors, UserError
from fluffle.worker.training.algorithms.base import Given, Turn, TurnOf

Kind = Literal["training", "gradient"]
#: A function that answers requests of the same kind from several lanes: the arguments are the kind,
#: the lanes, and the pair (start, given) of each lane. The result has an entry for each lane.
Answer = Callable[[Kind, Sequence[int], Sequence[tuple[Tensors, Given]]], Sequence[Any]]


class _Asked(UserError):
    """This error ends a call of ``before()`` or ``after()`` if a result that it needs does not
    exist yet. The class inherits from UserError, because other errors in users' classes are
    replaced, but a UserError is passed on as it is.
    """

    def __init__(self, kind: Kind, start: Tensors, given: Given) -> None:
        super().__init__(kind)
        self.kind = kind
        self.what = (start, given)


def call_per_lane[T](
    turns: Sequence[TurnOf], call: Callable[[int, Turn], T], answer: Answer
) -> list[T | UserError]:
    """Calls ``call(lane, turn)`` for each lane, and returns the results. If a call raises an
    error, the error takes the place of its result.
    """
    answers: list[list[Any]] = [[] for _ in turns]
    found: dict[int, T | UserError] = {}
    while len(found) < len(turns):
        asked: dict[int, _Asked] = {}
        for lane in (lane for lane in range(len(turns)) if lane not in found):
            try:
                found[lane] = call(lane, _replay_turn(turns[lane], iter(answers[lane])))
            except _Asked as request:
                asked[lane] = request
            except UserError as error:
                found[lane] = error
        for kind in ("training", "gradient"):
            lanes = [lane for lane, request in asked.items() if request.kind == kind]
            if lanes:
                given = answer(kind, lanes, [asked[lane].what for lane in lanes])
                for lane, value in zip(lanes, given, strict=True):
                    answers[lane].append(value)
    return [found[lane] for lane in range(len(turns))]


def _replay_turn(turn_of: TurnOf, answers: Iterator[Any]) -> Turn:
    """Returns a turn that computes nothing: its functions return the existing results, one after
    the other. If no more results exist, these functions raise ``_Asked``.
    """

    def ask(kind: Kind, start: Tensors, given: Given) -> Any:
        for answer in answers:
            return answer
        raise _Asked(kind, start, given)

    return turn_of(partial(ask, "training"), lambda: ask("gradient", {}, {}))
