"""Answers the organiser's requests, and tells where each of them stands.

The site keeps an answer with its *basis*: a hash of the request, the data, the code, the policy and
the approval. While the basis stays the same, the site repeats the answer, which uses up no
evaluation. After a restart, it finds the answers in its audit log.

A failure is not kept, because its cause may be outside the basis, such as a missing package.
Neither is a refusal that has needed no work.
"""

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.base.memory import trim_memory
from fluffle.base.threads import background_thread
from fluffle.broker import Closed
from fluffle.schemas import GlobalModel, RunStamp, UserError
from fluffle.schemas.hang_timeout import LONGEST_S
from fluffle.schemas.study.requests import PROGRESS_EVERY_S, Answer, Progress, Request
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.protocol import Mismatch
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.site.gate.content_checks import Withheld, withhold_if
from fluffle.site.measurements.data_statistics import StatisticsWithheld
from fluffle.site.service.context import SiteContext, code_of_choice
from fluffle.site.service.progress_reports import ProgressReporter
from fluffle.site.service.request_job import CannotAnswer, RequestJob
from fluffle.site.service.request_subjects import SUBJECTS
from fluffle.site.studies.approved_usage import approval_fields
from fluffle.site.training_process.process import Interrupted
from fluffle.worker.tasks.task_hash_check import OtherTask
from fluffle.worker.training.progress import WorkPhase, beat, meanwhile

_log = logging.getLogger(__name__)

#: The seconds between two looks for requests that wait.
_LOOK_S = 1.0
#: Once the task's code has started, any refusal may follow from the data.
_AFTER_START = {
    RefusalCode.DECIDED: RefusalCode.WITHHELD,
    RefusalCode.NOT_READY: RefusalCode.FAILED,
}


@dataclass
class _Result:
    """The fields of an answer, and those of its line in the audit log."""

    answer: dict[str, Any] = field(default_factory=dict)
    line: dict[str, Any] = field(default_factory=dict)

    def refuse(self, why: object, code: RefusalCode) -> None:
        self.answer |= {"refusal": str(why), "code": code}


class RequestHandler:
    """Answers in the site's own thread, between two trainings."""

    def __init__(self, site: SiteContext, reports: ProgressReporter) -> None:
        self._site = site
        self._gate = site.gate
        self._reports = reports
        self.at_work: Request | None = None
        #: By basis.
        self._kept = {
            entry["basis"]: _Result(entry["content"], _as_repetition(entry))
            for entry in site.gate.recorded("sending")
            if entry.get("basis") and entry.get("type") == Answer.kind
        }

    def receive(
        self, request: Request, run: RunStamp | None, mismatch: Mismatch | None = None
    ) -> None:
        """Answer a request if it is for this site. run: the one in which the site trains now."""
        if not self._is_wanted(request):
            return
        if mismatch is not None:
            why, code = mismatch.line("the site", "the organiser"), RefusalCode.NOT_READY
            answer = Answer(request_id=request.id, asked_at=request.sent_at, refusal=why, code=code)
            self._gate.send_letter(answer, lambda: True, code, subject=request.subject)
            return
        self.at_work = request
        try:
            self._answer(request, run)
        finally:
            self.at_work = None
            trim_memory()

    def _answer(self, request: Request, run: RunStamp | None) -> None:
        tasks = self._site.task_choice
        decisions, policy = tasks.decisions_stamp(), self._gate.policy
        with self._reports.during_request(request.subject, run):
            result = self._result(request)
        if self._site.shutdown.told.is_set() or policy != self._gate.policy:
            return  # the organiser asks again
        about: dict[str, object] = {"subject": request.subject}
        about |= self._site.about_study(request.plan_with_task())
        if request.model_sha256:
            about |= {"run_id": request.run_id, "version": request.version}
        # Whoever has asked the same during the work gets this answer too, even if it is a failure.
        askings = [request]
        if decisions == tasks.decisions_stamp():
            askings += self._take_repetitions(request)
        for asked in askings:
            fields = result.answer | {"request_id": asked.id, "asked_at": asked.sent_at}
            answer = Answer.model_validate(fields)
            if not self._gate.send_letter(
                answer,
                lambda: tasks.decisions_stamp() == decisions,
                answer.code,
                **about | result.line,
            ):
                return
            sent = "an answer; see the audit log" if self._gate.has_audit_log else "an answer"
            told = f"none: {answer.refusal}" if answer.refusal else sent
            again = " again" if "repeats" in result.line else ""
            _log.info(f"the organiser asked{again} for the {request.subject}, and gets {told}")
            result.line = _as_repetition(result.line)

    def _result(self, request: Request) -> _Result:
        result = _Result()
        if (subject := SUBJECTS.get(request.subject)) is None:
            result.refuse("the site does not know this subject", RefusalCode.NOT_READY)
            return result
        job = None
        may_keep = False
        try:
            withhold_if(self._gate.policy.objection_to_request(request.subject, request.plan))
            withhold_if(subject.objection(self._gate.policy, request.plan))
            job = RequestJob(self._site, request, partial(self._download, request))
            if kept := self._kept.get(job.basis):
                if "approved_at" in kept.line:  # the gate has withheld it so far
                    job.check_evaluations()
                return kept
            result.answer["content"] = subject.measure(job).model_dump(mode="json")
            may_keep = True
        except Withheld as error:
            result.refuse(error, RefusalCode.DECIDED)
            may_keep = True
        except (CannotAnswer, StatisticsWithheld) as error:
            result.refuse(error, RefusalCode.NOT_READY)
            may_keep = True
        except Interrupted as error:
            result.refuse(error, RefusalCode.NOT_READY)
        except Closed:
            raise
        except BaseException as error:
            _log.warning(f"no {request.subject}: {describe(reraise_if_fatal(error))}")
            if job is not None:
                self._site.keep_failure(subject.work, error, job.choice)
            if isinstance(error, OtherTask):
                result.refuse(error, code_of_choice(error))
            else:
                failure = f"{subject.failure}; the site's log has the details"
                result.refuse(failure, RefusalCode.FAILED)
        finally:
            if job is not None:
                job.close()
                result.answer["has_task"] = job.has_task
        if job is not None and job.has_started:
            if (code := result.answer.get("code")) in _AFTER_START:
                result.answer["code"] = _AFTER_START[code]
            if approval := job.choice.approval:
                counts = subject.is_evaluation
                result.line = approval_fields(approval) if counts else {"study": approval.study}
            if may_keep and job.basis:
                result.line["basis"] = job.basis
                self._kept[job.basis] = result
        return result

    def _download(self, request: Request) -> GlobalModel:
        stop = self._site.shutdown.told
        with meanwhile(WorkPhase.DOWNLOAD):
            model = self._gate.fetch_model(request, lambda: not stop.is_set(), beat)
        if model is None:
            raise CannotAnswer("the site could not fetch the weights from the broker")
        # The site has checked only the request's plan and run.
        run = model.run.model_copy(update={"run_id": request.run_id})
        return model.model_copy(update={"plan": request.plan_with_task(), "run": run})

    def _is_wanted(self, request: Request) -> bool:
        # The broker keeps letters much longer than anybody waits.
        return self._site.client in request.sites and abs(time.time() - request.sent_at) < LONGEST_S

    def _take_repetitions(self, request: Request) -> Iterator[Request]:
        for envelope in self._gate.waiting_letters():
            if (one := Request.of(envelope)) and one.id == request.id and self._is_wanted(one):
                self._gate.take_letter(envelope)
                yield one

    def reporting(self) -> AbstractContextManager[None]:
        """Inside this context, another thread reports the requests that have no answer yet."""
        return background_thread(self._report, "requests")

    def _report(self, done: threading.Event) -> None:
        # For each open request: when it was first seen, and the time and state of its last report.
        told: dict[float, tuple[float, float, str]] = {}
        while not done.wait(_LOOK_S):
            at_work, now = self.at_work, time.monotonic()
            found = at_work, *map(Request.of, self._gate.waiting_letters())
            requests = {one.sent_at: one for one in found if one and self._is_wanted(one)}
            told = {key: told.get(key, (now, now, "")) for key in requests}
            for key, request in requests.items():
                first, last, state = told[key]
                pause = self._reports.pause_report or PauseReport(int(now - first))
                progress = Progress(
                    request_id=request.id,
                    asked_at=request.sent_at,
                    state="at work" if at_work and at_work.id == request.id else "queued",
                    still_s=pause.seconds,
                    has_steps=pause.has_steps,
                )
                # An idle site takes a new request before the next look.
                is_early = progress.state == "queued" and now == first
                if is_early or (progress.state == state and now < last + PROGRESS_EVERY_S):
                    continue
                with suppress(Closed, UserError):  # the site's own thread meets the same error
                    if self._gate.report_request(progress, int(now - first), bool(state)):
                        told[key] = first, now, progress.state


def _as_repetition(line: dict[str, Any]) -> dict[str, Any]:
    """A line without ``approved_at`` uses up nothing of its approval."""
    return {key: line[key] for key in ("study", "basis") if key in line} | {"repeats": True}
