"""Answers the requests of a site's service. All of a task's code at a site is called from here."""

import hashlib
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import numpy as np

from fluffle.base.errors import causes_of, describe, origin_of
from fluffle.base.output_files import explain_os_errors
from fluffle.base.tracebacks import show_once
from fluffle.base.user_frames import own_frames
from fluffle.plugins.user_code import bytes_of, explain, file_of, locate_class
from fluffle.schemas import Plan, UserError
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.site.training_process import protocol
from fluffle.site.training_process.hub_download import fetch
from fluffle.site.training_process.package_check import try_packages
from fluffle.site.training_process.patient_counts import count_patients
from fluffle.site.training_process.patient_rows import read_patients
from fluffle.site.training_process.protocol import ChildRequest, Failure, TaskSource, Value
from fluffle.site.training_process.raw_columns import read_columns
from fluffle.site.training_process.row_hashes import marks_of
from fluffle.site.training_process.scratch_folder import Scratch
from fluffle.site.training_process.study_imports import prefer_modules
from fluffle.worker.data.growing_rows import GrowingRows, growing
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.engines.device_choice import say_device
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.engines.registry import expected_engine, make_tried_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.files.study_data import match_study_data
from fluffle.worker.services.turn_answers import sanitise_metrics
from fluffle.worker.tasks import data_description, registry
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.data_sources import count_rows, examples_sha256, paths_of_readers
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import Job, LocalTrainer, ScoringTrainer
from fluffle.worker.training.local_baseline import plan_alone
from fluffle.worker.training.progress import beat

_log = logging.getLogger(__name__)

_LONGEST_LIST = 180


class RequestHandler:
    """A ``Child`` in this process. It serves one ``TaskSource``."""

    has_ended = False

    def __init__(
        self,
        open_task: Callable[[Plan], Task] = registry.open_data,
        make_trainer: Callable[[Plan], LocalTrainer] = make_tried_trainer,
    ) -> None:
        self._tasks = PlanCache(open_task)
        self._trainers = PlanCache(make_trainer)
        self._scratch = Scratch()
        self._plan: Plan
        #: The file whose lines an error names.
        self._file = Path()
        self._validates = False
        self._by_patient = False
        self._sends_nothing = False
        self._columns: list[str] | None = None
        self._rows: GrowingRows | None = None
        #: By the task's method. Counting many groups takes long.
        self._patients: dict[str, int | None] = {}

    def ask[Reply: Value](
        self, request: ChildRequest[Reply], check: object = None
    ) -> Reply | Failure:
        """As ``Child.ask``, but nothing can interrupt it."""
        try:
            if isinstance(sent := getattr(request, "plan", None), protocol.SitePlan):
                self._by_patient = sent.plan.dp_sgd is not None
            with (
                reading_context(
                    at_site=True,
                    validates=self._validates,
                    by_patient=self._by_patient,
                    sends_nothing=self._sends_nothing,
                    taken_columns=self._columns,
                ),
                growing(self._rows),
            ):
                return cast(Reply, self._reply_to(request))
        except BaseException as error:  # a task may also call sys.exit()
            return _failure(error, self._file)

    def close(self) -> None:
        """See ``Child``."""
        self._scratch.clear()

    @property
    def _task(self) -> Task:
        return self._tasks.of(self._plan)

    def _trainer(self, alone: bool) -> LocalTrainer:
        return self._trainers.of(plan_alone(self._plan) if alone else self._plan)

    def _reply_to(self, request: ChildRequest[Any]) -> protocol.Value:
        match request:
            case protocol.FetchModels():
                return fetch(request.models)
            case protocol.TryPackages():
                return try_packages(request)
            case protocol.ExpectGrowth():
                self._rows = GrowingRows(**dict(request))
                return protocol.Done()
            case protocol.ListSources():
                return self._sources()
            case protocol.TakeSides():
                return protocol.Sides(sides=self._rows.take_new_sides() if self._rows else {})
            case protocol.Load():
                self._validates = request.source.validates
                self._sends_nothing = request.source.sends_nothing
                self._columns = [] if request.source.reports_columns else None
                return _load(request)
            case protocol.Open():
                self._plan = request.plan.plan
                self._patients.clear()
                self._file = file_of(type(self._task))
                return protocol.Done()
            case protocol.Describe():
                return _description_of(self._task)
            case protocol.MarkRows():
                return marks_of(self._task, request.salt)
            case protocol.CountPatients():
                return protocol.PatientCount(patients=self._count_patients(request.job))
            case protocol.ReadColumns():
                return read_columns(request.plan.plan)
            case protocol.ReadPatients():
                return read_patients(request.plan.plan, self._validates)
            case protocol.Save():
                return self._scratch.save(self._task, self._plan, request)
            case protocol.ReadChunk():
                return self._scratch.read(request)
        return self._compute(request)

    def _sources(self) -> protocol.Sources:
        sha256 = examples_sha256(self._task)
        rows, unknown = count_rows(self._task) if sha256 else (None, None)
        return protocol.Sources(
            paths=paths_of_readers(self._task),
            sha256=sha256,
            columns=_listed(self._columns),
            bad_rows=sum(self._rows.bad_rows.values()) if self._rows else 0,
            rows=rows,
            unknown_categories=unknown,
        )

    def _count_patients(self, job: Job | None) -> int | None:
        part = "test" if job is None else "dataset"
        if part not in self._patients:
            self._patients[part] = count_patients(self._task, part)
        patients = self._patients[part]
        if job is None or isinstance(self._task, ArrayTask):
            return patients
        training = self._plan.training
        if steps := job.steps or (None if job.epochs else training.steps):
            seen = steps * training.batch_size  # a few small steps miss most patients
            return seen if patients is None else min(seen, patients)
        return patients

    def _compute(self, request: ChildRequest[Any]) -> protocol.Value:
        match request:
            case protocol.Initialise():
                return protocol.FirstWeights(tensors=self._trainer(request.alone).initial())
            case protocol.Train():
                result = self._trainer(request.alone).train(request.base, request.job)
                return protocol.Trained(
                    metrics=sanitise_metrics(result.metrics),
                    examples=result.examples,
                    tensors=result.tensors,
                    extra=result.extra,
                    state=result.state,
                    privacy_unit=result.privacy_unit,
                )
            case protocol.Evaluate():
                trainer = self._trainer(request.alone)
                metrics, examples = trainer.evaluate(request.weights, request.scope)
                return protocol.Measured(metrics=metrics, examples=examples)
            case protocol.Score():
                scoring = cast(ScoringTrainer, self._trainer(alone=False))
                scores, truth = scoring.scores(request.weights, request.scope)
                return protocol.Scores(scores=np.asarray(scores, np.float64), truth=truth)
        raise AssertionError(f"{type(request).__name__} has no reply")


def _listed(columns: list[str] | None) -> str | None:
    """Returns a text that stands for these names in this order, and fits into a header."""
    if not columns:
        return None
    text = json.dumps(columns)
    if len(json.dumps(text)) <= _LONGEST_LIST:
        return text
    return f"{len(columns)} columns with the hash {hashlib.sha256(text.encode()).hexdigest()[:16]}"


def _load(request: protocol.Load) -> protocol.Loaded:
    logging.getLogger("fluffle").setLevel(request.log_level)
    source = request.source
    if request.plan and (misfits := _misfits(request.plan.plan, source)):
        return protocol.Loaded(misfits=misfits)
    configure(1)  # before the task's code, which may import TensorFlow
    if source.task is not None:
        file, _ = locate_class(source.task, Path())
        _check_unchanged(file, source.file_sha256)
        prefer_modules(file.parent, source.modules)
    registry.set_local_task(source.task, source.data, source.mapping)
    if request.plan is None:
        say_device(expected_engine(source.task))
    return protocol.Loaded()


def _misfits(plan: Plan, source: TaskSource) -> list[str]:
    """Returns the run's columns that today's export does not fit."""
    if not (plan.task.columns and source.data and source.checks_table):
        return []
    fit = match_study_data(source.data, plan.task.columns, source.mapping, lambda *_: beat())
    try:
        fit.check()
    except UserError as error:  # its text has cells, which stay at the site
        _log.warning(str(error), extra={"kind": "misfit"})
    return fit.misfits


def _check_unchanged(file: Path, sha256: str) -> None:
    """A child may start long after the policy has allowed the file."""
    with explain_os_errors(f"read the task {file}"):
        if sha256 and hashlib.sha256(bytes_of(file)).hexdigest() != sha256:
            raise UserError(f"{file} has changed during the run. Start the site again.")


def _description_of(task: Task) -> protocol.DataSummary:
    with registry.users_code(task):
        found = data_description.describe(task, DataDescription())
    wanted = {"parts": {"__all__": {*protocol.ExamplesSummary.model_fields}}}
    return protocol.DataSummary.model_validate(found.model_dump(include=wanted))


def _failure(error: BaseException, file: Path) -> Failure:
    origin = origin_of(error)
    if origin is None or len(own_frames(origin)) > 1:  # the error's text names a single place
        show_once(error)
    # An error of the task's own code arrives inside a UserError.
    cause = error.__cause__ if type(error) is UserError else None
    return Failure(
        kind=type(cause or error).__name__,
        text=describe(error) if isinstance(error, UserError) else explain(error, file),
        lacks_access=any(isinstance(one, OSError | ImportError) for one in causes_of(error)),
    )
