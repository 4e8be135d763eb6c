"""The run folder of a ServerApp. It is opened when it is first needed, and a run that it already
contains is changed only when the ServerApp gets further than before.
"""

import logging
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cached_property

from fluffle.aggregator.ledger.corruption_checks import diagnose_damage
from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.experiment_and_environment import write_record
from fluffle.aggregator.ledger.provenance import is_led_by_app, stages_of, write_provenance
from fluffle.aggregator.ledger.summary import SUMMARY
from fluffle.aggregator.ledger.view import open_ledger, read_run_facts, read_run_meta
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.broker import Envelope
from fluffle.flower.grid.journal import JOURNAL, MessageJournal
from fluffle.results.run_folders import locked
from fluffle.schemas import RunStamp, UserError
from fluffle.schemas.messages import model_order
from fluffle.simulation.restart import start_over
from fluffle.worker.engines import onednn

_log = logging.getLogger(__name__)


class RunFolder:
    """The ledger and the journal of a run. Methods and properties may raise a UserError."""

    def __init__(self, run: RunContext, stack: ExitStack) -> None:
        """stack: closes the files."""
        self.run = run
        self._stack = stack
        #: The ledger's facts before this start. Empty if the folder has no run.
        self.earlier = read_run_meta(run.folder)
        #: Whether this start has begun to change the run.
        self.is_changed = False
        self.is_virtual = run.clock == "virtual"

    @cached_property
    def journal(self) -> MessageJournal:
        """The stored answers."""
        if len(self.earlier_versions) > 1:
            _log.info(
                f"The run in {self.run.folder} has reached round {len(self.earlier_versions) - 1}. "
                "The ServerApp starts again, and gets the stored replies at once."
            )
        journal = self._stack.enter_context(closing(MessageJournal(self.run.folder)))
        if self.earlier.get("status") == "failed":  # the user may have removed the cause
            journal.forget_failures(after=int(self.earlier.get("turn", 0)))
        return journal

    @cached_property
    def earlier_versions(self) -> list[str]:
        """The hashes of the versions that earlier starts have made."""
        ledger = self._ledger
        with diagnose_damage(self.run.folder):
            if ledger.check_continues(self.run):
                _log.warning("The stored replies are from before the change of the app's code.")
            if "experiment" not in ledger.meta:
                self._lead()
            return ledger.hashes()

    @property
    def ledger(self) -> Ledger:
        """The ledger, for a change."""
        self.earlier_versions  # noqa: B018 locks and checks the folder
        if not self.is_changed:
            self._lead()
        return self._ledger

    @cached_property
    def run_id(self) -> str:
        """The run's unique id."""
        return self.ledger.meta["run_id"]

    def is_open(self, version: int) -> bool:
        """Returns whether the ledger may still lack what has happened after this version."""
        last = len(self.earlier_versions) - 1
        return version > last or (version == last and self._ledger.meta["status"] != "finished")

    def stamp_after(self, newest: Envelope | None) -> RunStamp:
        """Returns a stamp that workers prefer to that of their broker's newest model."""
        ledger = self.ledger
        if newest is not None and newest.model() is not None:
            started, epoch, *_ = model_order(newest.headers)
            if newest.headers.get("run_id") == self.run_id:
                ledger.lead(epoch_above=epoch)
            else:
                ledger.lead(newer_than=started)
        started = int(ledger.meta["run_started"])
        return RunStamp(run_id=self.run_id, run_started=started, epoch=ledger.epoch)

    def expect(self, versions: int) -> None:
        """Store how many rounds the ServerApp trains."""
        experiment = self.run.experiment
        table = experiment.experiment.model_copy(update={"versions": max(1, versions)})
        if table != experiment.experiment:
            self.run = replace(
                self.run, experiment=experiment.model_copy(update={"experiment": table})
            )
            if self.is_changed:
                self._store_experiment()

    def cannot_continue(self, difference: str) -> UserError:
        """Returns the error for a ServerApp that does not repeat what it has done before."""
        return UserError(
            f"The run in {self.run.folder} cannot continue, because {difference} than at the "
            "earlier start. The app may use the time, changed code or data, or random numbers "
            "without a seed. Choose another --out."
        )

    @cached_property
    def _ledger(self) -> Ledger:
        self._stack.enter_context(locked(self.run.folder))
        if self._has_no_result():
            start_over(replace(self.run, initial={}))  # the ServerApp has the first weights
            (self.run.folder / JOURNAL).unlink(missing_ok=True)
        with diagnose_damage(self.run.folder):
            ledger = Ledger(self.run.folder, durable=not self.is_virtual)
        return self._stack.enter_context(closing(ledger))

    def _has_no_result(self) -> bool:
        """Returns whether the folder has an unfinished run in which no client has succeeded."""
        if self.earlier.get("status") in (None, "finished"):
            return False
        with open_ledger(self.run.folder) as ledger:
            found = read_run_facts(ledger)
        return is_led_by_app(found.experiment) and not found.counted

    def _lead(self) -> None:
        run = replace(self.run, onednn=onednn.of_run())
        ledger = self._ledger
        self._store_experiment()
        with explain_write_errors(run.folder):
            (run.folder / SUMMARY).unlink(missing_ok=True)
            write_provenance(run, stages_of(run.folder, ledger.meta), ledger.latest_version())
        ledger.lead()
        self.is_changed = True

    def _store_experiment(self) -> None:
        run = self.run
        started = int(time.time() * 1000)
        self._ledger.open_run(run.experiment, run.new_run_id(), started, run.clock, run.code)
        with explain_write_errors(run.folder):
            write_record(run.folder, run.experiment)
