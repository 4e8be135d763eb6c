"""Answers the organiser's request for statistics, as far as the site's policy allows."""

from __future__ import annotations

import logging
import time
from contextlib import closing

from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.schemas.study.proposals import ONLY_VALIDATES
from fluffle.schemas.study.statistics import Statistics, StatisticsRequest
from fluffle.site.measurements.data_statistics import StatisticsWithheld, statistics_of
from fluffle.site.service.context import SiteContext
from fluffle.site.training_process.process import Interrupted
from fluffle.worker.tasks.task_hash_check import OtherTask

_log = logging.getLogger(__name__)

#: The site's clock may be ahead of the organiser's by this many seconds.
_CLOCKS_DIFFER_S = 900.0
_NOT_SHARED = "the site's policy has no [statistics]"


def answer_request(request: StatisticsRequest, site: SiteContext) -> None:
    """Send statistics or a refusal, if the request is for this site and somebody still waits."""
    if not request.plan.admits(site.client):
        return
    if time.time() > request.waits_until + _CLOCKS_DIFFER_S:
        _log.info("ignored a request for statistics, because the organiser no longer waits")
        return
    gate = site.gate
    tasks = site.task_choice
    decisions = tasks.decisions_stamp()
    chosen = choice = None
    try:
        # A run with declared columns waits for approvals, also at sites that share no statistics.
        if not (gate.policy.statistics or request.plan.task.columns):
            raise StatisticsWithheld(_NOT_SHARED)
        chosen = tasks.choose(request.plan_with_task())
        approval = chosen.approval if chosen else None
        if approval and approval.validates and approval.trainings == 0:
            raise StatisticsWithheld(ONLY_VALIDATES)  # it must have no part in the encoding
        plan = tasks.own_plan(request.plan_with_task())
        with closing(site.second_task(chosen)) as task:
            task.check(plan)
            choice = chosen
            if (allowed := gate.policy.statistics) is None:
                raise StatisticsWithheld(_NOT_SHARED)
            raw = task.raw_columns(plan)
        answer = statistics_of(raw, request.request_id, allowed, site.secret)
    except (StatisticsWithheld, OtherTask, Interrupted) as why:
        _log.warning(f"the organiser asked for statistics, and gets none: {why}")
        answer = Statistics(request_id=request.request_id, refusal=str(why))
    except BaseException as error:
        _log.warning(f"statistics cannot be computed: {describe(reraise_if_fatal(error))}")
        if chosen is not None:
            site.keep_failure("loading", error, chosen)
        refusal = "the site cannot read its data or its task; the site's log has the details"
        answer = Statistics(request_id=request.request_id, refusal=refusal)
    answer = answer.model_copy(update={"has_task": choice is not None})
    mark = {"study": choice.approval.study} if choice and choice.approval else {}
    is_sent = gate.send_letter(answer, lambda: tasks.decisions_stamp() == decisions, **mark)
    if is_sent and not answer.refusal:
        _log.info(f"sent statistics of {answer.examples:,} examples; the audit log has them")
