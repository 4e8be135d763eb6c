"""Lets sites, or the clients of a simulation, measure the chosen versions of finished runs."""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.base import logs
from fluffle.base.errors import printable
from fluffle.broker import Envelope
from fluffle.broker.admin.organiser_letters import store_for_sites
from fluffle.organiser.requests.asking import Requester, request_for
from fluffle.organiser.studies.proposals import propose_to_late_sites
from fluffle.organiser.study_table.model_selection import ChosenVersion
from fluffle.results.export import read_weights
from fluffle.results.model_loading import SourcePaths, plan_of_run
from fluffle.runner.baselines import check_unchanged
from fluffle.runner.launch import expect_run_in
from fluffle.schemas import GlobalModel, Plan, RunStamp, Tensors, UserError
from fluffle.schemas.settings import EvaluationTable
from fluffle.schemas.study.assessment import Findings
from fluffle.schemas.study.requests import ASSESSMENT, Request
from fluffle.site.gate.reasons import is_settled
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
    evaluation=SharedEvaluation(min_examples=1, min_per_auc_bin=0, intervals=True, min_per_cell=1)
)
_NO_ANSWER = Findings(why_no_metrics="the site did not answer")
#: A simulation reads its data again for each client.
MAX_CLIENTS = 100


@dataclass
class SiteAssessor:
    """Asks sites about one version after the other."""

    requester: Requester
    #: Validators that the runs do not name.
    further: Sequence[str] = ()
    #: Whether sites that have sent results are asked, too.
    again: bool = False
    #: The sites that have left a request without an answer.
    silent: set[str] = field(default_factory=set)

    def ask(self, chosen: ChosenVersion) -> None:
        """Store each site's answer, or that it has given none."""
        experiment = chosen.experiment
        if both := {*self.further} & {*chosen.trainers, *experiment.residents}:
            raise UserError(f"--validator {min(both)}: this site is one of those that train")
        further = self.further if chosen.is_for_validators else ()
        sites = [*dict.fromkeys((*chosen.sites, *chosen.findings(), *further))]
        if not self._pending_sites(chosen, sites):
            return
        url, federation = self.requester.url, self.requester.federation
        with plan_of_run(chosen.folder, SourcePaths()) as plan:
            assert plan.code is not None
            propose_to_late_sites(experiment, plan.code, url, federation, self.further)
            request, model = _request(chosen, plan.code)
        if not self.again:  # an answer may have come late
            owing = self._pending_sites(chosen, sites)
            late = self.requester.answered(request, Findings).figures
            chosen.add({site: late[site] for site in owing if site in late})
        if not (owing := self._pending_sites(chosen, sites)):
            return
        _log.info(
            f"asking {', '.join(owing)} about version {chosen.version} of {chosen.folder}. A site "
            f"must be running, and may be silent for {self.requester.wait_s:g} s (--wait)."
        )
        found = self._findings(request, model, owing)
        self.silent.update({*owing} - found.keys())
        # A further validator that has never answered may be a mistyped name.
        listed = [site for site in owing if site in chosen.sites]
        chosen.add(dict.fromkeys(listed, _NO_ANSWER) | found)

    def _pending_sites(self, chosen: ChosenVersion, sites: Sequence[str]) -> list[str]:
        known = {site for site, findings in chosen.findings().items() if findings.metrics}
        return [site for site in sites if self.again or site not in known]

    def _findings(
        self, request: Request, model: GlobalModel, sites: list[str]
    ) -> dict[str, Findings]:
        requester = self.requester
        parts = store_for_sites(requester.url, requester.federation, Envelope.of(model))
        answers = requester.ask(request.model_copy(update={"parts": parts}), sites, Findings)
        for site in sorted(answers.unanswered.keys() - self.silent):
            _log.warning(f"{site}: {answers.unanswered[site]}")
        refused = {site: Findings(why_no_metrics=why) for site, why in answers.refusals.items()}
        return answers.figures | refused


def missing_results(chosen: ChosenVersion) -> dict[str, str]:
    """Returns why sites have no result, except those that withhold it on purpose."""
    experiment = chosen.experiment
    if not experiment.residents:
        return {}
    listed = dict.fromkeys(chosen.sites, _NO_ANSWER)
    return {
        site: one.why_no_metrics
        for site, one in (listed | chosen.findings()).items()
        if not (one.metrics or is_settled(one.why_no_metrics))
    }


def _request(chosen: ChosenVersion, code: Path) -> tuple[Request, GlobalModel]:
    request = request_for(chosen.experiment, code, ASSESSMENT)
    with open_ledger(chosen.folder) as ledger:
        model = GlobalModel(
            run=RunStamp(run_id=chosen.run_id, run_started=1, epoch=1),
            version=ledger.latest_version(),  # a site has only its last personal weights
            final=True,
            plan=request.plan,
            tensors=read_weights(ledger, str(chosen.version)).tensors,
        )
    sha256 = Envelope.of(model).sha256()
    about = {"run_id": chosen.run_id, "version": chosen.version, "model_sha256": sha256}
    return request.model_copy(update=about), model


@contextmanager
def simulated_plan(
    chosen: ChosenVersion, data: Path | None, is_checked: bool = False
) -> Iterator[Plan]:
    """Inside this context, the plan's task reads the run's data, which must be unchanged.

    is_checked: whether the caller has just checked this, which costs an evaluation.
    """
    experiment = chosen.experiment
    expect_run_in(chosen.folder)
    configure(1, experiment.training.engine)  # before code that may import the engine
    with (
        plan_of_run(chosen.folder, SourcePaths(data=data)) as plan,
        data_at(plan.data),
        logs.silence_logger(of_files),
    ):
        assert plan.code is not None
        if not is_checked:
            check_unchanged(RunContext(experiment, chosen.folder, code=plan.code), "tables")
        yield plan


def assess_simulated(chosen: ChosenVersion, data: Path | None) -> None:
    """Store the findings of each client of the data, as if it were a site."""
    experiment = chosen.experiment
    if experiment.keeps_weights:
        raise UserError("With weights.keep, there is no model of all clients. See fluffle report.")
    with open_ledger(chosen.folder) as ledger:
        weights = read_weights(ledger, str(chosen.version)).tensors
    with simulated_plan(chosen, data) as plan:
        clients = load_task(plan)._fluffle.fold.clients
        if not clients or experiment.partition.kind != "natural":
            raise UserError(
                "The table of a simulation needs data with clients, partition.kind = 'natural', "
                "and a task that divides its data with split(task=self)."
            )
        if len(clients) > MAX_CLIENTS:
            raise UserError(f"The table is for up to {MAX_CLIENTS} clients. See fluffle report.")
        plan = plan.model_copy(update={"evaluation": EvaluationTable()})
        if experiment.task.final_model:
            is_final = experiment.task.holds_nothing_out
            clients = tuple(one for one in clients if (one in experiment.validators) == is_final)
        chosen.add({one: _of_client(plan, weights, chosen.version, one) for one in clients})


def _of_client(plan: Plan, weights: Tensors, version: int, client: str) -> Findings:
    try:
        with reading_context(assessed=client):
            task = load_task(plan)
            with users_code(task):
                marks = marks_of(task, "")
            scope = Scope(version, at_site=True)
            trainer = make_trainer(plan)
            findings = findings_of(trainer, weights, scope, marks, _SHARES_ALL, plan.task.threshold)
    except UserError as error:  # a small client may have no test examples
        return Findings(why_no_metrics=printable(str(error), 300))
    validates = client in (plan.task.validators or ())
    return findings.model_copy(update={"validates": validates, "is_whole": validates})
