"""Checks a client's update, reverses the client's steps such as compression, and measures the
update's length.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from fluffle.aggregator.coordinator.admission import (
    Rules,
    finite,
    is_itself,
    is_stranger,
    restored,
)
from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.effects import Checkpoint, Fold
from fluffle.aggregator.coordinator.norms import Recent, norms_of
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.schemas import ClientUpdate, Experiment, RunStamp, transforms
from fluffle.schemas.tensors import Spec, spec


@dataclass(slots=True)
class Admitted:
    """An update that passed the checks. The client's steps, such as compression, are already
    reversed.
    """

    update: ClientUpdate
    #: The length of each group of its tensors, if ``admission.norm_factor`` needs it.
    norms: dict[str, float]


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
        rules, model = self.rules, buffer.model
        if reason := self._breaks_rules(update, version, buffer.expected):
            return reason
        # The tensors' lengths are needed later anyway, and they usually prove that all values are
        # finite.
        measures_now = self._measures and not rules.steps
        norms = norms_of(update.tensors, model, rules.sends) if measures_now else {}
        if not ((measures_now and self.recent.bounds(norms, model)) or finite(update.tensors)):
            return "not_finite"
        if reason := self._comes_at_wrong_time(update, version, running, turns):
            return reason
        update, reason = restored(update, rules.steps, buffer.expected, rules.code)
        if reason is not None:
            return reason
        if self._measures:
            norms = norms or norms_of(update.tensors, model, rules.sends)
            if self.recent.too_long(norms, update.tensors, model):
                return "too_long"
        if not update.client.isdecimal():
            self.residents[update.client] = update.base_version
        return Admitted(update, norms)

    def _breaks_rules(self, update: ClientUpdate, version: int, expected: Spec) -> str | None:
        """Returns the reason for a rejection, if it is known without reading the values."""
        rules, staleness = self.rules, version - update.base_version
        if update.run.run_id != rules.run.run_id:
            return "unknown_run"
        if is_stranger(update, rules):
            return "not_allowed"
        if not is_itself(update, rules):
            return "forged"
        if update.sends != rules.sends:
            return "wrong_kind"
        if update.examples < 1:
            return "no_examples"
        if update.examples > self.recent.most_examples():
            return "too_many_examples"
        if staleness < 0:
            return "unknown_version"
        if rules.max_staleness is not None and staleness > rules.max_staleness:
            return "too_stale"
        if spec(update.tensors) != transforms.sent_spec(rules.steps, expected, rules.code):
            return "wrong_shape"
        return None

    def _comes_at_wrong_time(
        self, update: ClientUpdate, version: int, running: bool, turns: Turns
    ) -> str | None:
        """Returns the reason for a rejection, if a valid update cannot count now."""
        if not (running and turns.in_time(update, version)):
            return "late"
        if turns.superseded(update):
            return "superseded"
        if update.base_version <= self.residents.get(update.client, -1):
            return "repeated"
        if turns.has_its_sum(update):
            return "in_buffer"
        if turns.too_soon(update, version):
            return "too_soon"
        return None

    def close_version(self, folds: Sequence[Fold]) -> None:
        """Record which updates the new version contains, so that later updates can be compared with
        them.
        """
        self.recent.add(folds)
