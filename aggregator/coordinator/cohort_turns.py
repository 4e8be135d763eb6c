"""Issues turns in cohort mode: the clients that train for a version are chosen together, and only
their updates count in this version.

A client that drops out or fails is replaced. A cohort depends only on the seed and the number of
its first turn, so a restart issues the same turns again. A deterministic cohort must give the same
bytes in every repetition of the run. These bytes depend on which client trains which turn. So a
client that drops out is not replaced, and its turn is issued again.

With ``privacy.sampling``, a secret decides for each client whether it is in the cohort. Dropouts
are not replaced. The version is made when every turn was answered, has failed or has timed out.
"""

from collections.abc import Callable, Collection, Iterable
from typing import ClassVar

from fluffle.aggregator.coordinator.client_selector import Selector, sample_cohort
from fluffle.aggregator.coordinator.effects import ResumeState
from fluffle.aggregator.coordinator.turn import Turn
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.base.checkpoint_fields import Saved, saved_fields
from fluffle.schemas import Assignment, ClientUpdate, Experiment, Plan, RunStamp


class CohortTurns(Turns):
    """The turns of the present version's cohort."""

    SAVED: ClassVar[Saved] = dict(
        Turns.SAVED,
        **saved_fields(
            "_cohort", first="_first_turn", _again="_to_repeat", _sampled="_sampled_version"
        ),
    )
    _EXACT_VERSION = True

    def __init__(
        self,
        experiment: Experiment,
        run: RunStamp,
        checkpoint: ResumeState,
        plan: Plan,
        selector: Selector,
    ) -> None:
        super().__init__(experiment, run, checkpoint, plan, selector)
        self._first_turn = self.next
        #: For each client of the cohort: whether the client has contributed.
        self._cohort = {record.client: True for record in checkpoint.buffered}
        #: The turns of a deterministic cohort that must be issued again.
        self._to_repeat: list[Assignment] = []
        self._sampling_key = checkpoint.sampling_key
        self._sampled_version = -1

    @property
    def resume_from(self) -> int:
        """A restart issues the turns of the present cohort again."""
        return self._first_turn

    def in_time(self, update: ClientUpdate, version: int) -> bool:
        """The update must be its client's first one for the present version."""
        if self._experiment.has_site_rounds:
            return update.base_version == version and update.client not in self._in_buffer
        return update.base_version == version and self._cohort.get(update.client) is False

    def start_version(self) -> None:
        """End the open turns of the previous version, and begin a new cohort."""
        for update_id in list(self.open):
            self.roster.move(self.open.pop(update_id).client, "drop")
        self._cohort.clear()
        self._to_repeat.clear()
        self._first_turn = self.next
        super().start_version()

    def has_sample_ended(self, version: int) -> bool:
        """A sampled cohort gets all its turns at once, so it ends with the last open one."""
        return self._sampled_version == version and not self.open

    def note_contribution(self, update: ClientUpdate, version: int) -> None:
        """The update also fills its client's place in the cohort."""
        super().note_contribution(update, version)
        self._cohort[update.client] = True

    def take_back(self, client: str) -> None:
        """The client stays in the cohort, and may contribute again."""
        super().take_back(client)
        self._cohort[client] = False

    def fail(self, update_id: str) -> bool:
        """The client has not failed if the late update of an earlier turn already counts."""
        if update_id in self.open and self.open[update_id].client in self._in_buffer:
            return self.close(update_id)
        return super().fail(update_id)

    def time_out(self, now: float, is_awaited: Callable[[Turn], bool]) -> list[Assignment]:
        """A deterministic cohort will repeat the turns of its dropouts."""
        dropped = super().time_out(now, is_awaited)
        if self._experiment.aggregation.deterministic:
            self._to_repeat += [turn for turn in dropped if turn.kind == "train"]
        return dropped

    def _release_failed(self, client: str) -> None:
        failed_turn = self.roster[client].turn
        super()._release_failed(client)
        # The number of a turn decides its random numbers, so a deterministic cohort repeats it.
        if failed_turn and self._experiment.aggregation.deterministic and self._places_left():
            self._to_repeat.append(failed_turn)

    def _places_left(self) -> int:
        """Returns how many more clients the cohort needs."""
        return max(
            0, self._concurrency - len(self._in_buffer) - len(self.open) - len(self._to_repeat)
        )

    def _issue(
        self, version: int, now: float, must_wait: Callable[[str], bool]
    ) -> list[Assignment]:
        if self._sampling_key is not None:
            return self._issue_sampled(self._sampling_key, version, now)
        wanted = self._concurrency
        quarantined = self.roster.among("quarantined")
        finished = self.roster.among("finished")
        issued = []
        if self.next == self._first_turn:
            taken: Collection[str] = (
                () if self._experiment.aggregation.deterministic else quarantined
            )
            # A restart must choose the same cohort, also if a client has finished in it.
            if finished_before := finished.keys() - self._in_buffer:
                taken = finished_before.union(taken)
            cohort = self._selector.choose(
                self._first_turn, version, wanted, now, taken=taken, in_buffer=set(), together=True
            )
            issued = self._open_cohort(cohort, version, now)
        issued += [self._add(turn, now) for turn in self._to_repeat if turn.client not in finished]
        self._to_repeat.clear()
        able = self._able() + self._finished_in_buffer()
        while len(self._in_buffer) + len(self.open) < min(wanted, able):
            chosen = self._choose(version, now, self._cohort, quarantined, finished)
            chosen = chosen or self._absent(now)
            if not chosen:
                self._lacks_client = True
                break
            self._cohort.setdefault(chosen[0], False)
            issued.append(self._open(chosen[0], version, now))
        return issued

    def _issue_sampled(self, key: bytes, version: int, now: float) -> list[Assignment]:
        """Issue turns to all clients of a secretly sampled cohort, available or not. Dropouts are
        not replaced.
        """
        if self._sampled_version == version:
            return []
        self._sampled_version = version
        rate = self._experiment.participation.sampling_rate
        cohort = sample_cohort(key, version, self._experiment.task.clients, rate)
        return self._open_cohort(cohort, version, now)

    def _open_cohort(self, clients: Iterable[str], version: int, now: float) -> list[Assignment]:
        issued = []
        for client in clients:
            if self._cohort.setdefault(client, False):
                self.next += 1  # the client answered this turn before the restart
            elif self.trainings_left(client) > 0:
                issued.append(self._open(client, version, now))
        return issued

    def _absent(self, now: float) -> list[str]:
        """Returns a client of the cohort that has dropped out or was admitted again, and is
        available now. Returns an empty list if there is no such client.
        """
        absent = [c for c, done in self._cohort.items() if not done and c not in self.roster]
        self._selector.wait_for(absent, now)
        return [client for client in absent if self._selector.is_there(client, now)][:1]
