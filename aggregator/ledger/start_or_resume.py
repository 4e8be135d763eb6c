"""Begins or resumes a run, and begins an epoch as the run's leader."""

import json
import time
from pathlib import Path

from fluffle.aggregator.ledger.database import Database
from fluffle.aggregator.ledger.earlier import repeated_defaults
from fluffle.aggregator.ledger.experiment_and_environment import numeric_platform
from fluffle.aggregator.ledger.facts.epsilon import new_secrets
from fluffle.aggregator.ledger.leader_file import LeaderFile
from fluffle.aggregator.ledger.orphan_files import refuse_newer, refuse_without_run
from fluffle.aggregator.ledger.provenance import check_unchanged
from fluffle.aggregator.ledger.resume_settings import difference_of, with_original_defaults
from fluffle.aggregator.ledger.weights_store import StaleLeader
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.strategies.methods.balanced.earlier import (
    retired_formula,
    with_formula,
    without_retired,
)
from fluffle.base.command_lines import another_folder
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.earlier import BEGUN, is_legacy_record


class RunEntry(Database):
    """A ledger in which a run can begin or continue."""

    #: Epoch and status when this ledger opened the run.
    _entered: tuple[str, str] | None = None

    def as_begun(self, experiment: Experiment) -> Experiment:
        """Returns the experiment with the defaults that applied when this ledger's run began."""
        experiment = without_retired(experiment)
        stored = self._stored_experiment()
        if stored is None:
            return experiment
        return with_original_defaults(experiment, stored, is_legacy_record(self.meta))

    def check_continues(self, run: RunContext) -> bool:
        """Check that the folder's run, if there is one, has the same experiment, code and data.

        Returns whether the code or the data have changed in a way that is allowed.
        """
        stored = self._stored_experiment()
        if stored is None:
            return False
        self._check_same(stored, run.experiment, run.clock)
        return check_unchanged(run, self.meta, self.latest_version())

    def open_run(
        self,
        experiment: Experiment,
        run_id: str,
        run_started: int,
        clock: str = "real",
        code: Path | None = None,
    ) -> bool:
        """Begin a run. If the folder already has a run, check that it has the same experiment and
        the same kind of clock.

        code: the folder of users' classes; by default the current folder.
        Returns False if the run is finished and its limits, such as the number of versions, were
        not increased. Raises: UserError if the folder's run has another experiment, or if
        the folder has files that are newer than its ledger.
        """
        # Use one transaction. So if two aggregators start at once, the second aggregator finds the
        # run of the first aggregator, and does not reset the run's epoch.
        with self._transaction(check=False):
            stored = self._stored_experiment()
            if stored is None:
                refuse_without_run(self.folder)
            else:
                self._check_same(stored, experiment, clock)
                refuse_newer(self.folder, self.latest_version(), int(self.meta["epoch"]))
                self._note_departures(set(stored.residents) - set(experiment.residents))
                if retired_formula(stored) and self.latest_version() >= 0:
                    keys = stored.aggregation.model_dump(include={"formula", "running_statistics"})
                    experiment = with_formula(experiment, **keys)  # until ``leave_formula``
            self._set(experiment=experiment.model_dump_json(exclude_none=True))
            if stored is None:
                self._set(clock=clock, run_id=run_id, run_started=run_started, epoch=0)
                self._set(status="running", created_at=time.time())
                repeated = repeated_defaults(self.folder)
                self._set(**(BEGUN if repeated is None else repeated))
                if experiment.privacy is not None:
                    self._set(**new_secrets(experiment, clock, code))
            self._entered = self.meta["epoch"], self.meta["status"]
        finished = self.meta["status"] == "finished"
        return stored is None or not finished or stored.experiment != experiment.experiment

    def lead(self, newer_than: int | None = None, epoch_above: int = 0) -> None:
        """Begin a new leader's epoch, so that previous leaders can no longer record anything. A run
        that had ended continues from its last version.

        newer_than: the time when another run started, if its newest model is on this broker.
        This run gets a later start time. Otherwise, workers would believe that this run's models
        are old.
        epoch_above: the epoch of this run's newest model on the broker. The new epoch is larger
        than ``epoch_above``, because this ledger may be a restored copy.

        Raises: StaleLeader if another aggregator has led since ``open_run``.
        """
        with self._transaction(check=False):
            meta = self.meta
            if self._entered not in (None, (meta["epoch"], meta["status"])):
                raise StaleLeader(f"the leader's epoch is now {meta['epoch']}")
            self.epoch = max(int(meta["epoch"]), epoch_above) + 1
            self._set(epoch=self.epoch, status="running", detail="")
            if self._replica is None:
                # This ledger is not replicated, so the broker's log does not get its further
                # changes. Therefore the folder no longer has a position in the log.
                self._db.execute("DELETE FROM meta WHERE key = 'log'")
            known = json.loads(self.meta.get("arithmetic", "[]"))
            if numeric_platform() not in known:
                self._set(arithmetic=json.dumps([*known, numeric_platform()]))
            if newer_than is not None and newer_than >= int(self.meta["run_started"]):
                self._set(run_started=newer_than + 1)
        self._entered = None
        self._leader_file = LeaderFile(self.folder)

    def _check_same(self, stored: Experiment, given: Experiment, clock: str) -> None:
        """Check that the folder's run has the same experiment and clock."""
        difference = difference_of(stored, given)
        if difference == "dp_sgd.trainings" and (planned := stored.planned_dp_sgd):
            raise UserError(
                f"The noise of the run in {self.folder} was chosen for dp_sgd.trainings = "
                f"{planned.trainings}, which must not change, and whose default follows "
                "experiment.versions and the number of clients. To train longer, start a new run "
                "with more trainings and another --out. Only to use up the trainings that this "
                f"run has left, set dp_sgd.trainings = {planned.trainings}"
            )
        if difference:
            raise UserError(
                f"{self.folder} contains a run of another experiment ({difference} differs): "
                f"choose {another_folder()}, or use the experiment file with which the run was "
                "started"
            )
        if self.meta.get("clock", clock) != clock:
            raise UserError(
                f"{self.folder} contains a run under the {self.meta['clock']} clock: choose "
                "another --out, or the same --clock"
            )

    def _note_departures(self, sites: set[str]) -> None:
        """Record that these sites have left after the newest version. A replay must forget them at
        the same version as the run.
        """
        if sites:
            version = self.latest_version()
            departures = self.departures()
            departures[version] = sorted(sites.union(departures.get(version, ())))
            self._set(departures=json.dumps(departures))

    def _stored_experiment(self) -> Experiment | None:
        """Returns the run's experiment. Returns None if the folder has no run yet."""
        return self.experiment if "experiment" in self.meta else None
