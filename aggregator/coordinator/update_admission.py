"""Checks a client's update, reverses the client's steps such as compression, and measures the
update's length.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from fluffle.aggregator.coordinator.admission import (
    UPDATE_CHECKS,
    Rules,
    RunState,
    finite,
    first_reason,
    restored,
)
from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.effects import Checkpoint, Fold
from fluffle.aggregator.coordinator.norms import Recent, norms_of
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.schemas import ClientUpdate, Experiment, RunStamp


@dataclass(frozen=True, slots=True)
class Admitted:
    """An update that passed the checks. The client's steps, such as compression, are already
    reversed.
    """

    update: ClientUpdate
    #: The length of each group of its tensors, if ``admission.norm_factor`` needs it.
    norms: Mapping[str, float]


class UpdateAdmission:
    """Decides whether an update may count. Checks whether the update follows the run's rules, and
    compares it with recent updates.
    """

    def __init__(
        self,
        experiment: Experiment,
        run: RunStamp,
        sends: str,
        checkpoint: Checkpoint,
        code: Path | None = None,
    ) -> None:
        self.rules = Rules(
            run,
            sends,
            experiment.task.clients,
            experiment.residents,
            experiment.max_staleness,
            experiment.update or (),
            code,
        )
        #: For each site, the newest base version of its counted updates.
        self.residents = dict(checkpoint.residents)
        self.recent = Recent(experiment.admission, checkpoint.recent)
        self._measures = experiment.admission.norm_factor > 0

    def judge(
        self, update: ClientUpdate, version: int, running: bool, buffer: Buffer, turns: Turns
    ) -> Admitted | str:
        """Returns the update if the next version may use it. Otherwise, returns the reason."""
        expected, most = buffer.expected, self.recent.most_examples()
        norms: dict[str, float] = {}

        def is_finite(sent: ClientUpdate) -> bool:
            if not self._measures or self.rules.steps:
                return finite(sent.tensors)
            # The tensors' lengths are needed later anyway, and they usually prove that all values
            # are finite.
            norms.update(norms_of(sent.tensors, buffer.model, self.rules.sends))
            return self.recent.bounds(norms, buffer.model) or finite(sent.tensors)

        moment = RunState(version, running, expected, turns, self.residents, most, is_finite)
        reason = first_reason(UPDATE_CHECKS, update, self.rules, moment)
        if reason is not None:
            return reason
        update, reason = restored(update, self.rules.steps, expected, self.rules.code)
        if reason is not None:
            return reason
        if self._measures:
            norms = norms or norms_of(update.tensors, buffer.model, self.rules.sends)
            if self.recent.too_long(norms, update.tensors, buffer.model):
                return "too_long"
        if not update.client.isdecimal():
            self.residents[update.client] = update.base_version
        return Admitted(update, norms)

    def close_version(self, folds: Sequence[Fold]) -> None:
        """Record which updates the new version contains, so that later updates can be compared with
        them.
        """
        self.recent.add(folds)
