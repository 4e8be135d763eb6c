"""Tries a site: trains once with a broker inside this process, so nothing leaves the machine."""

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from fluffle.aggregator.strategies.base import Strategy, broadcast_of, default_algorithm
from fluffle.aggregator.strategies.extras import exchanges_extras
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.aggregator.task_headers import task_headers
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import (
    ClientUpdate,
    Evaluation,
    Event,
    Experiment,
    GlobalModel,
    Plan,
    RunStamp,
    Tensors,
    UserError,
)
from fluffle.schemas.study.proposals import Study
from fluffle.schemas.tables.aggregation import strategies
from fluffle.schemas.wire.protection import parse_setting
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.measurements.held_out_metrics import HeldOut
from fluffle.site.measurements.study_findings import findings_of
from fluffle.site.policy.organiser_inputs import own_plan
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.service import SiteService
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.studies.approved_plan import UNREADABLE, plan_of_study, terms_of_one_run
from fluffle.site.studies.store import StoredStudy
from fluffle.site.training_process.launch_settings import launches_of
from fluffle.site.training_process.package_check import imported_packages
from fluffle.site.training_process.process import TaskFailed
from fluffle.site.training_process.protocol import Failure, MarkRows, TaskSource, TryPackages
from fluffle.site.training_process.sandbox import HIDDEN_LIBRARIES
from fluffle.site.training_process.task_proxy import TaskProxy
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.tasks.task_hash_check import OtherTask, check_same_task
from fluffle.worker.training.interface import Scope

_log = logging.getLogger(__name__)

_VARIATE = "  control/… is the change of SCAFFOLD's control variate, without clipping or noise"


class DryRunResult(NamedTuple):
    """What a site would send, as text, and the sizes of one turn's messages."""

    lines: list[str]
    model_bytes: int
    update_bytes: int


def dry_run(
    site: SiteFolder,
    source: TaskSource,
    policy: SitePolicy,
    file: Path | None,
    kept: StoredStudy | None,
) -> DryRunResult:
    """Train once on the site's data, and return what the site would send. Nothing is sent.

    file: the organiser's experiment. kept: the approved study, whose settings hold without a file.
    Raises: UserError if the site would send nothing.
    """
    study = kept.study if kept else None
    experiment = _experiment(site, policy, file)
    if file is None and study is not None:
        experiment = _with_strategy_of(study, experiment)
    strategy = make_strategy(experiment)
    plan = Plan.of(
        experiment, strategy.sends, default_algorithm(strategy), extras=exchanges_extras(strategy)
    )
    if file is not None:
        named = RunTask.of("check", task_headers("check", experiment, file.parent))
        _warn_of_refusal(site, plan.in_run(named), study)
    elif study is not None:
        plan = plan_of_study(study, site.name, plan.seed).model_copy(update={"asks": plan.asks})
    if kept is not None and kept.seed is not None:
        plan = plan.model_copy(update={"seed": kept.seed})
    if kept is not None and kept.only_validates:
        return _validation(site, source, policy, plan)
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    inner = broker.worker(site.name, 0)
    leader.lead(1.0)
    leader.consume(10)
    with TemporaryDirectory() as folder, closing(AuditLog(Path(folder) / "audit.jsonl")) as audit:
        gate = Gate(inner, policy, audit, signing_key=site.signing_key())
        service = SiteService(
            gate,
            site.name,
            stay=True,
            on_turn=lambda _: service.stop(),
            own=source.model_copy(update={"sends_nothing": True}),
            launches=launches_of(site),
        )
        with closing(service):
            model = _first_model(plan, strategy, service.first_weights(plan), experiment.residents)
            published = Envelope.of(model)
            leader.publish_model(published)
            if objection := gate.objection_to(model):
                raise UserError(f"this site would send nothing: {objection}")
            service.run()
        withheld = [e for e in audit.entries() if e["what"] == "withheld"]
    if reasons := [entry["why"] for entry in withheld if entry["type"] != Evaluation.type]:
        raise UserError(f"this site would send nothing: {reasons[0]}")
    shared = []
    delivery = leader.receive(1.0)
    while delivery is not None and delivery.envelope.type in (Event.type, Evaluation.type):
        if isinstance(result := delivery.envelope.message(), Evaluation):
            shared.append(f"and {HeldOut(result.metrics, result.examples)}")
            if result.auc_bins:
                bins = result.auc_bins.model_dump_json()
                shared.append(f"and bins of their scores, as [count, mean, deviation]: {bins}")
        delivery = leader.receive(1.0)
    message = delivery.envelope.message() if delivery else None
    if not isinstance(message, ClientUpdate) or delivery is None:
        raise UserError("The training failed. The messages above give the reason.")
    lines = [
        f"the site would send {delivery.envelope.size} bytes for one version, with these tensors:",
        *(f"  {name}  {a.dtype} {list(a.shape)}" for name, a in message.tensors.items()),
        *([_VARIATE] if plan.sends_variates else []),
        f"and these numbers: examples {message.examples}{' (with noise)' if plan.dp_sgd else ''}"
        + "".join(f", {name} {value:.4g}" for name, value in message.metrics.items()),
        *shared,
    ]
    return DryRunResult(lines, published.size, delivery.envelope.size)


def check_packages(site: SiteFolder, policy: SitePolicy, kept: StoredStudy) -> str:
    """Import a study's packages in a training process. Returns a line about the success.

    Raises: UserError if a package fails.
    """
    request = TryPackages(requirements=kept.packages, imports=imported_packages(kept.study.code))
    with closing(launches_of(site).start_without_task(policy.code.sandbox)) as child:
        reply = child.ask(request, lambda: None)
    where = "in the sandbox" if policy.code.sandbox else "in the training process"
    if problems := [reply.text] if isinstance(reply, Failure) else reply.problems:
        hidden = f" {HIDDEN_LIBRARIES}" if policy.code.sandbox else ""
        raise UserError(
            f"the study's packages fail {where}: {'; '.join(problems)}. Install what is "
            f"missing.{hidden}"
        )
    return f"the study's packages can be imported {where}: {', '.join(request.imports)}"


def _validation(
    site: SiteFolder, source: TaskSource, policy: SitePolicy, plan: Plan
) -> DryRunResult:
    """Measure an untrained model on all examples, because the approval allows no training."""
    if policy.evaluation is None:
        raise UserError(
            "this site would send nothing: it only validates, and its policy has no [evaluation]"
        )
    plan = own_plan(plan, policy.data.seed, is_study=True)
    whole = source.model_copy(update={"validates": True})
    with closing(TaskProxy(whole, launches_of(site), lambda: policy)) as task:
        trainer = TrainerProxy(task, plan)
        weights = trainer.initial()
        marks = None
        with suppress(TaskFailed):  # not every task can list its examples
            marks = task.ask(plan, MarkRows(salt=""))
        scope = Scope(0, at_site=True)
        findings = findings_of(trainer, weights, scope, marks, policy, plan.task.threshold)
    if findings.why_no_metrics:
        raise UserError(f"this site would send nothing: {findings.why_no_metrics}")
    sent = findings.model_dump(mode="json", exclude_defaults=True)
    lines = [
        "the site only validates. For an untrained model, it would send this assessment:",
        *(f"  {name}: {value}" for name, value in sent.items()),
    ]
    return DryRunResult(
        lines, sum(a.nbytes for a in weights.values()), len(findings.model_dump_json())
    )


def _first_model(
    plan: Plan, strategy: Strategy, weights: Tensors, sites: Sequence[str]
) -> GlobalModel:
    run = RunStamp(run_id="check", run_started=1, epoch=1)
    tensors = (
        broadcast_of(strategy, strategy.init(weights)) if plan.extras or plan.asks else weights
    )
    first_states = ",".join("" for _ in sites) if plan.keeps_with_server else None
    return GlobalModel(run=run, version=0, plan=plan, site_states=first_states, tensors=tensors)


def _warn_of_refusal(site: SiteFolder, plan: Plan, study: Study | None) -> None:
    """Only a warning, because the files beside the experiment may not be the aggregator's."""
    assert plan.run is not None
    try:
        if study is None or not study.has_task_of(plan):
            check_same_task(plan.task.name, plan.run, site.task)
        if study is not None and (keys := study.other_settings(plan)):
            raise OtherTask(f"it differs from the study in {', '.join(keys)}")
    except OtherTask as error:
        _log.warning(f"this site would refuse the run: {error}")


def _with_strategy_of(study: Study, experiment: Experiment) -> Experiment:
    """Returns the experiment with the study's strategy, if it names one."""
    prefix = "aggregation."
    keys = {
        k.removeprefix(prefix): v
        for k, v in terms_of_one_run(study).items()
        if k.startswith(prefix)
    }
    if not keys:
        return experiment
    try:
        table = {key: parse_setting(text) for key, text in keys.items()}
        aggregation = strategies()[table["strategy"]].model_validate(table)
    except ValueError, TypeError, KeyError:
        raise UserError(UNREADABLE) from None
    return experiment.model_copy(update={"aggregation": aggregation})


def _experiment(site: SiteFolder, policy: SitePolicy, file: Path | None) -> Experiment:
    """Returns the organiser's experiment, or a minimal one that the policy allows."""
    if file is not None:
        return load_experiment(file, [], {})
    steps: list[dict[str, Any]] = []
    residents = [site.name, *(["another-1", "another-2"] if policy.helper else [])]
    if policy.steps.clip_norm is not None:
        steps.append({"kind": "clip", "norm": policy.steps.clip_norm})
    if policy.steps.noise_std is not None:
        steps.append({"kind": "noise", "std": policy.steps.noise_std})
    private = policy.dp_sgd and {**policy.dp_sgd.model_dump(exclude={"unit"}), "clip_norm": 1.0}
    key = policy.helper and policy.helper.key
    masked = {"secure_aggregation": {"helper_key": key}, "admission": {"norm_factor": 0}}
    return Experiment.model_validate(
        {
            "task": {"name": "site.py:Site", "clients": 0},
            "participation": {"residents": residents, "identity": "none"},
            "evaluation": {"every_updates": 0},
            **({"update": steps} if steps else {}),
            "dp_sgd": private,
            **(masked if policy.helper else {}),
        }
    )
