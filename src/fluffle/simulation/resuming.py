"""Prepares the folder of a simulation that continues.

A simulation always ends with the bytes of a run that had the present experiment from its start. So
it continues from its checkpoint only if that run would have passed through the same state.
Otherwise, it begins again (``restart``). Only a run with a retired formula changes its rule on the
way (``earlier``).
"""

import logging
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fluffle.aggregator.coordinator.straggler_wait import straggler_allowance
from fluffle.aggregator.ledger.checksum import SEAL
from fluffle.aggregator.ledger.corruption_checks import diagnose_damage, is_torn
from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.facts.epsilon import noise_of
from fluffle.aggregator.ledger.facts.totals import newest_version_s
from fluffle.aggregator.ledger.reader import LEDGER
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.mechanisms.registry import column_of
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.strategies.methods.balanced.earlier import retired_formula, without_retired
from fluffle.schemas import Experiment, Plan
from fluffle.schemas.metrics.criterion import Criterion
from fluffle.schemas.settings import BY_RESULTS
from fluffle.simulation.checkpoints import Checkpoint, UnusableCheckpoint
from fluffle.simulation.restart import start_over

_log = logging.getLogger(__name__)

#: Keys of [experiment] that only end a run, and never end it earlier if they are raised or removed.
_LIMITS = ("versions", "max_minutes", *BY_RESULTS)


@dataclass(frozen=True)
class Resumption:
    """How a simulation goes on in its folder."""

    #: The run, with the experiment of the folder's run.
    run: RunContext
    #: None: the run is new, has ended, or begins again.
    checkpoint: Checkpoint | None = None
    #: Why the run begins again, or "", and which version it had reached.
    why_again: str = ""
    version: int = 0
    #: The virtual time of the ledger's newest version, if the run goes on from there instead.
    ended_s: float | None = None

    def prepare(self) -> None:
        """Return the folder to its checkpoint, or let its run begin again. A finished run is then
        unfinished, so call this method after all that may refuse the start.
        """
        folder = self.run.folder
        if self.checkpoint is not None:
            with explain_write_errors(folder):
                self.checkpoint.roll_back()
        elif self.why_again:
            start_over(self.run)
            if self.version > 0:
                _log.info(
                    f"The run in {folder} had reached version {self.version}. It starts again from "
                    f"the beginning, because {self.why_again}. The old results stay until the run "
                    "has produced the same versions again."
                )


def resumption_of(run: RunContext) -> Resumption:
    """Returns how this run goes on.

    Raises: UserError if the folder has another experiment, or if code or data have changed.
    """
    folder = run.folder
    if not (folder / LEDGER).exists():
        return Resumption(run)
    with diagnose_damage(folder), closing(_ledger_in(folder)) as ledger:
        run = replace(run, experiment=ledger.as_begun(run.experiment))
        has_changes = ledger.check_continues(run)
        meta = ledger.meta
        version = ledger.latest_version()
        made_s = newest_version_s(ledger)
        has_ended = meta.get("status") == "finished"
        if has_ended and ledger.experiment.experiment == run.experiment.experiment:
            return Resumption(run)
        is_retired = retired_formula(ledger.experiment) is not None
    try:
        if has_changes:
            raise UnusableCheckpoint("its code or data have changed")
        checkpoint = Checkpoint(folder)
        _check_fits(checkpoint, run, meta)
        _check_reaches(run.experiment, version, made_s)
    except UnusableCheckpoint as why:
        return Resumption(run, why_again=str(why), version=version)
    if has_ended and is_retired:  # today's rule could not make its last versions again
        return Resumption(run, ended_s=made_s)
    return Resumption(run, checkpoint)


def _ledger_in(folder: Path) -> Ledger:
    """Open the run's ledger. A simulation does not sync its ledger, so a loss of power may damage
    it. The checkpoint's copy then replaces it.
    """
    if is_torn(folder):
        with suppress(UnusableCheckpoint), explain_write_errors(folder):
            Checkpoint(folder).replace_ledger()
            (folder / SEAL).unlink(missing_ok=True)
            _log.warning(f"{folder / LEDGER} was damaged. The checkpoint has replaced it.")
    return Ledger(folder)


def _check_fits(checkpoint: Checkpoint, run: RunContext, meta: dict[str, str]) -> None:
    """meta: the facts in the run's ledger. Raises: Unusable."""
    experiment = run.experiment
    if checkpoint.about.run_id != meta.get("run_id"):
        raise UnusableCheckpoint("its checkpoint belongs to another run")
    if attribute := checkpoint.about.own_state:
        raise UnusableCheckpoint(
            f"{attribute} changes during the run, and no checkpoint has this attribute"
        )
    began = without_retired(checkpoint.experiment)
    if key := _changed_key(began, experiment) or _lowered(checkpoint, experiment):
        raise UnusableCheckpoint(f"{key} has changed")
    if Plan.of(began, "delta") != Plan.of(experiment, "delta"):
        raise UnusableCheckpoint("the clients' training depends on the changed limits")
    before, now = straggler_allowance(began), straggler_allowance(experiment)
    has_other_pace = now < before or (now > before and checkpoint.about.has_waited)
    if has_other_pace and not retired_formula(checkpoint.experiment):
        raise UnusableCheckpoint(
            "how long fast clients wait for slow ones depends on experiment.versions"
        )
    if experiment.privacy is not None and column_of(experiment, run.code) != noise_of(meta)[1]:
        raise UnusableCheckpoint("the noise of privacy.mechanism depends on experiment.versions")


def _check_reaches(experiment: Experiment, version: int, made_s: float) -> None:
    """A return to the checkpoint deletes all later versions, so the run must make them again.

    version, made_s: the run's newest version, and its time. Raises: Unusable.
    """
    limits = experiment.experiment
    if limits.versions < version:
        raise UnusableCheckpoint("experiment.versions has changed")
    if limits.max_minutes is not None and limits.max_minutes * 60 < made_s:
        raise UnusableCheckpoint("experiment.max_minutes has changed")


def _changed_key(before: Experiment, now: Experiment) -> str | None:
    """Returns the first key that differs, other than limits and prices."""
    ignored: dict[str, Any] = {"experiment": set(_LIMITS), "cost": True}
    old, new = (one.model_dump(mode="json", exclude=ignored) for one in (before, now))
    for name, table in new.items():
        if isinstance(table, dict) and isinstance(old[name], dict):
            if keys := [key for key, value in table.items() if value != old[name].get(key)]:
                return f"{name}.{keys[0]}"
        elif table != old[name]:
            return name
    return None


def _lowered(checkpoint: Checkpoint, experiment: Experiment) -> str | None:
    """Returns a limit that might have ended the run before the checkpoint."""
    before = checkpoint.experiment.experiment
    now = experiment.experiment
    if now.versions <= checkpoint.about.version:
        return "experiment.versions"
    if now.max_minutes is not None and now.max_minutes * 60 <= checkpoint.about.virtual_s:
        return "experiment.max_minutes"
    for key in BY_RESULTS:
        old = getattr(before, key)
        new = getattr(now, key)
        falls = key == "target_value" and now.best_by and not Criterion.of(now.best_by).rises
        if new is not None and (old is None or (new > old if falls else new < old)):
            return f"experiment.{key}"
    return None
