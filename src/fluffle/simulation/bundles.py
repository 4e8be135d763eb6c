"""Groups trainings under the virtual clock, for engines that can run several trainings in one
step.

Virtual events decide which trainings share a step. The real clock has no effect on this. Trainings
are collected until the event loop waits for the result of a collected training. At this moment, all
collected trainings become bundles (``fluffle.worker.training.bundles``). With one lane, a training
has nobody to wait for, and becomes a bundle at once::

    submit ─> collected ─(the loop waits for any of them)─> bundled: a job of the pool ─> waited for
"""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any

from fluffle.simulation.job_pool import Pool, PoolJob
from fluffle.worker.services.job_slot import Trainers
from fluffle.worker.training.bundles import bundled

#: A function that makes a job from the data of all members. The job returns a result or an error
#: for each member.
JobOf = Callable[[Sequence[Any]], Callable[[Trainers], list[Any]]]


@dataclass(eq=False)
class BundledTraining:
    """A training that may run together with other trainings in one step."""

    due: float
    shape: Hashable
    what: Any
    #: How long it takes, compared with others.
    length: float
    in_round: bool
    bundle: Bundle | None = None
    place: int = 0


class Bundle:
    """Trainings that run together in one step. The bundle keeps their results until the caller
    collects them.
    """

    def __init__(self, job: PoolJob[list[Any]], members: int, size: int) -> None:
        self.job = job
        self.members = members
        #: The number of trainings in the step, including those that only fill it.
        self.size = size
        self.abandoned = 0
        self.results: list[Any] | None = None


class Bundles:
    """Groups trainings that can run together, and submits each group to the pool."""

    def __init__(self, pool: Pool, job_of: JobOf) -> None:
        self._pool = pool
        self._job_of = job_of
        self._gathered: list[BundledTraining] = []

    def submit(
        self, due: float, shape: Hashable, what: Any, length: float = 0.0, in_round: bool = False
    ) -> BundledTraining:
        """Submit a training whose result is due at this virtual time."""
        member = BundledTraining(due, shape, what, length, in_round)
        self._gathered.append(member)
        if self._pool.lanes == 1:
            self._bundle()
        return member

    def begin_if_due(self, time: float) -> None:
        """Begin all collected trainings if the loop will wait for one of them at this time.

        time: the time of the loop's next event. No training can join before this event, so the
        bundles are the same as without this call.
        """
        if any(member.due <= time for member in self._gathered):
            self._bundle()

    def regroup(self, members: list[BundledTraining], size: int) -> None:
        """Begin collected trainings that were in one bundle of this size before a stop. Repetitions
        take the places of the trainings that had ended, so the engine runs the same program.
        """
        if waiting := [member for member in members if member.bundle is None]:
            for member in waiting:
                self._gathered.remove(member)
            self._hand_over(waiting, size)

    def is_done(self, member: BundledTraining) -> bool:
        """Returns whether the training has ended. If it has not begun, it begins now."""
        return self._bundle_of(member).job.done

    def wait(self, member: BundledTraining) -> Any:
        """Wait for the training's result. Raises: the training's error."""
        bundle = self._bundle_of(member)
        if bundle.results is None:
            try:
                bundle.results = self._pool.wait(bundle.job)
            except BaseException as error:  # an error in a step affects all its members
                bundle.results = [error] * bundle.members
        result = bundle.results[member.place]
        bundle.results[member.place] = None
        if isinstance(result, BaseException):
            raise result
        return result

    def abandon(self, member: BundledTraining) -> None:
        """Drop this training. The other trainings of the same step continue."""
        bundle = member.bundle
        if bundle is None:
            self._gathered.remove(member)
            return
        bundle.abandoned += 1
        if bundle.results is not None:
            bundle.results[member.place] = None
        elif bundle.abandoned == bundle.members:
            self._pool.abandon(bundle.job)

    def _bundle_of(self, member: BundledTraining) -> Bundle:
        """Returns the training's bundle. If it has none, all collected trainings get bundles."""
        if member.bundle is None:
            self._bundle()
        assert member.bundle is not None
        return member.bundle

    def _bundle(self) -> None:
        gathered, self._gathered = sorted(self._gathered, key=lambda one: one.due), []
        for members in bundled(gathered, self._pool.lanes):
            self._hand_over(members)

    def _hand_over(self, members: list[BundledTraining], size: int = 0) -> None:
        whats = [member.what for member in members]
        whats += whats[:1] * (size - len(whats))
        due = min(member.due for member in members)
        # A round ends with its last training, so long trainings must not begin last.
        length = sum(member.length for member in members if member.in_round)
        job = self._pool.submit(due, lambda: self._job_of(whats), length, shares=len(whats) == 1)
        bundle = Bundle(job, len(members), len(whats))
        for place, member in enumerate(members):
            member.bundle = bundle
            member.place = place
