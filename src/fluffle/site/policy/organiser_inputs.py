"""Everything that reaches a site from the organiser, and who decides about its effect.

A test fails if a message, a plan or a letter has a key or a header that is missing here.
"""

from dataclasses import replace
from enum import Enum, auto

from fluffle.schemas import Plan
from fluffle.schemas.settings import EvaluationTable


class Authority(Enum):
    """Who decides what an input does to the things that leave a site."""

    #: A study runs only with the approved value, or with one that protects more.
    BY_APPROVAL = auto()
    #: The site uses its own value.
    BY_SITE = auto()
    #: The organiser chooses it, within the policy and the approved amount of use.
    WITHIN_LIMITS = auto()
    #: It changes no value that the site computes.
    NO_EFFECT = auto()


#: By PLACE.KEY. A table stands for all its keys.
INPUTS = {
    name: decided
    for decided, names in {
        # In plan.task, a run chooses the columns' scales once, within the approved ranges.
        Authority.BY_APPROVAL: """
            plan.task plan.partition plan.training plan.weights plan.update plan.asks plan.dp_sgd
            secure.helper_key secure.min_clients secure.max_weight secure.signed
            header.experiment header.task_sha256 header.study_sha256 header.promise
            proposal.study proposal.trainings proposal.evaluations proposal.seed
            request.task
        """,
        # The run's seed still makes frozen and personal layers, like weights that it could send.
        # It is the task's seed, too, if neither the policy nor an approved study has one.
        Authority.BY_SITE: "plan.seed plan.evaluation plan.devices plan.pause_s plan.stops_beyond",
        Authority.WITHIN_LIMITS: """
            global-model.tensors global-model.version global-model.attempt global-model.final
            global-model.run header.run_id header.run_started header.epoch header.version
            header.attempt header.answered header.best_is_result
            header.best_follows header.best_version global-model.site_states header.resumed_from
            plan.sends plan.extras plan.bits plan.averaged_updates secure.max_value secure.scale
            plan.endless header.failed
            request.subject request.run_id request.version request.model_sha256 request.protocol
        """,
        # Only a site without a policy obeys plan.hold.
        Authority.NO_EFFECT: """
            plan.hold
            plan.residents plan.identity global-model.updates header.max_staleness header.verdicts
            header.plain_task_sha256 header.state_offer header.finished_turns header.resting
            header.prefetch plan.scheduled_rate global-model.release header.release header.protocol
            header.elapsed_ms proposal.sites proposal.sent_at proposal.packages
            retraction.study retraction.sent_at request.sites request.sent_at request.parts
        """,
    }.items()
    for name in names.split()
}


def own_plan(plan: Plan, task_seed: int | None, is_study: bool) -> Plan:
    """Returns the plan with which a site computes: its own choices replace the organiser's.

    task_seed: None keeps the run's seed.
    is_study: whether the site loads approved files, which need no further comparison with the run.
    """
    own: dict[str, object] = {
        "evaluation": EvaluationTable(),
        "devices": None,
        "stops_beyond": None,
    }
    own |= {"task": plan.task.model_copy(update={"validators": None})}
    plan = plan.model_copy(update={**own, "pause_s": (0.0, 0.0)}).with_task_seed(task_seed)
    return plan.in_run(replace(plan.run, sha256=None)) if is_study and plan.run else plan
