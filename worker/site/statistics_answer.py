"""Answers the organiser's request for statistics, as far as the site's policy allows."""

from __future__ import annotations

import logging
import time

from fluffle.base.errors import contained, describe
from fluffle.schemas.statistics import Statistics, StatisticsRequest
from fluffle.worker.data.alignment import encoded_of
from fluffle.worker.data.context import reading
from fluffle.worker.data.raw_table import RawTable
from fluffle.worker.site.gate import Gate
from fluffle.worker.site.statistics import Withheld, statistics_of
from fluffle.worker.site.task_choice import TaskChoice
from fluffle.worker.tasks.registry import open_data, users_code
from fluffle.worker.tasks.same_task import OtherTask
from fluffle.worker.tasks.task import examples_of

_log = logging.getLogger(__name__)

#: The site's clock may be ahead of the organiser's by this many seconds.
_CLOCKS_DIFFER_S = 900.0


def answer_request(
    request: StatisticsRequest, site: str, gate: Gate, tasks: TaskChoice, secret: bytes
) -> None:
    """Send statistics or a refusal, if the request is for this site and somebody still waits."""
    if not request.plan.admits(site):
        return
    if time.time() > request.waits_until + _CLOCKS_DIFFER_S:
        _log.info("ignored a request for statistics, because the organiser no longer waits")
        return
    decisions = tasks.decisions_stamp()
    choice = None
    try:
        # A run with declared columns waits for approvals, also at sites that share no statistics.
        if gate.policy.statistics or request.plan.task.columns:
            choice = tasks.choose(request.plan_with_task())
        answer = _statistics(request, gate, tasks, secret)
    except (Withheld, OtherTask) as why:
        _log.warning(f"the organiser asked for statistics, and gets none: {why}")
        answer = Statistics(request_id=request.request_id, refusal=str(why))
    except BaseException as error:
        _log.warning(f"statistics cannot be computed: {describe(contained(error))}")
        refusal = "the site cannot read its data or its task; the site's log has the details"
        answer = Statistics(request_id=request.request_id, refusal=refusal)
    answer = answer.model_copy(update={"has_task": choice is not None})
    mark = {"study": choice.approval.study} if choice and choice.approval else {}
    is_sent = gate.send_letter(answer, lambda: tasks.decisions_stamp() == decisions, **mark)
    if is_sent and not answer.refusal:
        _log.info(f"sent statistics of {answer.examples:,} examples; the audit log has them")


def _statistics(
    request: StatisticsRequest, gate: Gate, tasks: TaskChoice, secret: bytes
) -> Statistics:
    allowed = gate.policy.statistics
    if allowed is None:
        raise Withheld("the site's policy has no [statistics]")
    plan = request.plan_with_task()
    try:
        unfinished: list[RawTable] = []
        with reading(unfinished=unfinished):
            task = open_data(tasks.own_plan(plan))
            with reading(among_sites=True), users_code(task):
                examples = examples_of(task, "dataset")
        if unfinished and encoded_of(examples) is None:
            raise Withheld(
                "to find the encoding, dataset() must return the examples of a reader, or of their "
                "split(), without a change"
            )
        return statistics_of(task, request.request_id, allowed, secret)
    finally:
        tasks.forget()
