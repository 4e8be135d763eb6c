"""Lets sites, or the clients of a simulation, measure the chosen versions of finished runs."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.base import logs
from fluffle.base.errors import printable
from fluffle.broker import AggregatorPort, Envelope
from fluffle.broker.admin.organiser_letters import letters_from_sites
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.organiser.statistics.requests import request_for
from fluffle.organiser.studies.proposals import propose_to_late_sites
from fluffle.organiser.study_table.model_selection import ChosenVersion
from fluffle.results.export import read_weights
from fluffle.results.model_loading import SourcePaths, plan_of_run
from fluffle.runner.baselines import check_unchanged
from fluffle.runner.launch import expect_run_in
from fluffle.schemas import GlobalModel, Plan, RunStamp, Tensors, UserError
from fluffle.schemas.experiment import EvaluationTable
from fluffle.schemas.study.assessment import Assessment, Findings
from fluffle.schemas.wire.headers import BEST_VERSION
from fluffle.site.measurements.study_findings import findings_of
from fluffle.site.policy.rules import OpenPolicy, SharedEvaluation
from fluffle.site.training_process.row_hashes import marks_of
from fluffle.worker.data.reader_log import log as of_files
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks.registry import data_at, load_task, users_code
from fluffle.worker.training.interface import Scope

_log = logging.getLogger(__name__)

_SHARES_ALL = OpenPolicy(
    evaluation=SharedEvaluation(min_examples=1, min_per_auc_bin=0, intervals=True)
)
_NO_ANSWER = Findings(why_no_metrics="the site did not answer")
#: A simulation reads its data again for each client.
MAX_CLIENTS = 100


@dataclass
class SiteAssessor:
    """Asks sites about one version after the other."""

    url: str
    federation: str
    wait_s: float
    #: Validators that the runs do not name.
    further: Sequence[str] = ()
    #: Whether sites that have sent results are asked, too.
    again: bool = False
    _silent: set[str] = field(default_factory=set)

    def ask(self, chosen: ChosenVersion) -> None:
        """Store each site's answer, or that it has given none."""
        experiment = chosen.experiment
        if both := {*self.further} & {*chosen.trainers, *experiment.residents}:
            raise UserError(f"--validator {min(both)}: this site is one of those that train")
        sites = [*experiment.residents, *experiment.validators, *chosen.findings(), *self.further]
        sites = [*dict.fromkeys(sites)]
        if self._pending_sites(chosen, sites) and not self.again:  # an answer may have come late
            chosen.add(self._answers(chosen, self._pending_sites(chosen, sites)))
        owing = self._pending_sites(chosen, sites)
        answers = {}
        if asked := [site for site in owing if site not in self._silent]:
            _log.info(
                f"asking {', '.join(asked)} about version {chosen.version} of {chosen.folder}"
            )
            answers = self._request(chosen, asked)
        if silent := [site for site in asked if site not in answers]:
            self._silent.update(silent)
            _log.warning(
                f"no answer of {', '.join(silent)} within {self.wait_s:g} s (--wait). A site must "
                "run with --stay, in its hours, and with Fluffle 0.6.0 or newer. To ask again, "
                "repeat this command."
            )
        # A further validator that has never answered may be a mistyped name.
        listed = [site for site in owing if site in experiment.residents + experiment.validators]
        chosen.add(dict.fromkeys(listed, _NO_ANSWER) | answers)

    def _pending_sites(self, chosen: ChosenVersion, sites: Sequence[str]) -> list[str]:
        known = {site for site, findings in chosen.findings().items() if findings.metrics}
        return [site for site in sites if self.again or site not in known]

    def _request(self, chosen: ChosenVersion, sites: Sequence[str]) -> dict[str, Findings]:
        broker = RabbitMQBroker(self.url, self.federation, "aggregator")
        with (
            plan_of_run(chosen.folder, SourcePaths()) as plan,
            closing(broker.aggregator(chosen.folder)) as port,
        ):
            code = plan.code
            assert code is not None
            request = _next_start(port)
            propose_to_late_sites(chosen.experiment, code, self.url, self.federation, self.further)
            port.publish_model(_message(chosen, code, sites, request))
            return self._answers(chosen, sites, request)

    def _answers(
        self, chosen: ChosenVersion, sites: Sequence[str], request: int | None = None
    ) -> dict[str, Findings]:
        """request: wait for the answers to this one. Default: take those to earlier ones."""

        def is_wanted(letter: Assessment) -> bool:
            is_of_version = (letter.run_id, letter.version) == (chosen.run_id, chosen.version)
            return is_of_version and request in (None, letter.request)

        letters = letters_from_sites(
            self.url,
            self.federation,
            Assessment,
            wanted=is_wanted,
            wait_s=self.wait_s if request else 0.0,
            enough=lambda found: found.keys() >= {*sites},
        )
        return {site: letters[site].findings for site in sites if site in letters}


def _next_start(port: AggregatorPort) -> int:
    """Take the lead. Returns a ``run_started`` that sites take for new."""
    while not port.lead(timeout_s=5.0):
        if port.outranked:
            raise UserError("A run is under way in this federation. Ask for the table after it.")
    newest = port.latest_model()
    started = int(newest.headers.get("run_started", 0)) if newest else 0
    return max(started + 1, int(time.time() * 1000))


def _message(chosen: ChosenVersion, code: Path, sites: Sequence[str], request: int) -> Envelope:
    with open_ledger(chosen.folder) as ledger:
        weights = read_weights(ledger, str(chosen.version))
        last = ledger.latest_version()
    as_in_run = request_for(chosen.experiment, code, 0)
    model = GlobalModel(
        run=RunStamp(run_id=chosen.run_id, run_started=request, epoch=1),
        version=last,
        final=True,
        plan=as_in_run.plan.model_copy(update={"assessed_by": " ".join(sites)}),
        tensors=weights.tensors,
    )
    envelope = Envelope.of(model, {**as_in_run.task, BEST_VERSION: chosen.version})
    return replace(envelope, on_request=True)  # only the sites that measure it fetch the weights


def assess_simulated(chosen: ChosenVersion, data: Path | None) -> None:
    """Store the findings of each client of the data, as if it were a site."""
    experiment = chosen.experiment
    if experiment.keeps_weights:
        raise UserError("With weights.keep, there is no model of all clients. See fluffle report.")
    with open_ledger(chosen.folder) as ledger:
        weights = read_weights(ledger, str(chosen.version)).tensors
    expect_run_in(chosen.folder)
    configure(1, experiment.training.engine)  # before code that may import the engine
    with (
        plan_of_run(chosen.folder, SourcePaths(data=data)) as plan,
        data_at(plan.data),
        logs.silence_logger(of_files),
    ):
        assert plan.code is not None
        check_unchanged(RunContext(experiment, chosen.folder, code=plan.code), "tables")
        clients = load_task(plan)._fluffle_fold.clients
        if not clients or experiment.partition.kind != "natural":
            raise UserError(
                "The table of a simulation needs data with clients, partition.kind = 'natural', "
                "and a task that divides its data with split(task=self)."
            )
        if len(clients) > MAX_CLIENTS:
            raise UserError(f"The table is for up to {MAX_CLIENTS} clients. See fluffle report.")
        plan = plan.model_copy(update={"evaluation": EvaluationTable()})
        chosen.add({one: _of_client(plan, weights, chosen.version, one) for one in clients})


def _of_client(plan: Plan, weights: Tensors, version: int, client: str) -> Findings:
    try:
        with reading_context(assessed=client):
            task = load_task(plan)
            with users_code(task):
                marks = marks_of(task, "")
            scope = Scope(version, at_site=True)
            findings = findings_of(make_trainer(plan), weights, scope, marks, _SHARES_ALL)
    except UserError as error:  # a small client may have no test examples
        return Findings(why_no_metrics=printable(str(error), 300))
    validates = client in (plan.task.validators or ())
    return findings.model_copy(update={"validates": validates, "is_whole": validates})
