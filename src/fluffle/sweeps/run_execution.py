"""Does one run of a sweep in this process."""

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.base import logs
from fluffle.results.client_results import save_client_results
from fluffle.results.result_measurement import is_unmeasured, measure_result
from fluffle.results.result_scope import are_compared_by_client, result_of
from fluffle.schemas import UserError
from fluffle.schemas.metrics.client_spread import OF_GLOBAL
from fluffle.sweeps.plan import SweepPlan
from fluffle.worker.data.reader_log import log as of_files

_log = logging.getLogger(__name__)


@dataclass
class RunOutcome:
    """How a start of a run has ended."""

    #: As in a run's summary.
    status: str
    detail: str
    #: What the run has warned of, if it was in another process.
    warnings: list[str] = field(default_factory=list)
    #: The run's folder as an archive, if the run was on another machine.
    folder: bytes | None = None


class LocalRuns:
    """Does runs one after the other. They reuse compiled functions where possible."""

    def __init__(self, slots: int) -> None:
        from fluffle.worker.engines.trainer_reuse import TrainerPool

        self._slots = slots
        self._shared = TrainerPool()
        #: Whether a run has logged advice about its model. The advice is the same for all runs.
        self._advised = False

    def do(self, run: RunContext) -> RunOutcome:
        """Start or continue a run. A ``UserError`` lets only this run fail."""
        from fluffle.monitor.terminal_display import Display
        from fluffle.runner.launch import launch
        from fluffle.runner.placement import Placement
        from fluffle.worker.checks import logger

        before = self._advised
        self._advised = True
        try:
            with (
                logs.silence_logger(logger.log) if before else nullcontext(),
                only_warnings(),
                Display(run.folder.name, quiet=True) as display,
            ):
                summary = launch(run, display, Placement(slots=self._slots), shared=self._shared)
        except UserError as error:
            return RunOutcome("failed", str(error))
        return RunOutcome(summary["status"], summary["detail"])


class RunsAtSites:
    """Leads runs at sites, one after the other."""

    def __init__(self, url: str, federation: str) -> None:
        from fluffle.organiser.run_at_sites import Federation

        self._federation = Federation(url, federation)

    def do(self, run: RunContext) -> RunOutcome:
        """Start or continue a run. Its log is shown, because it says for whom the run waits.

        Raises: UserError if the broker fails, since the next run would fare no better.
        """
        _log.info(f"leading {run.folder}")
        summary = self._federation.lead(run)
        return RunOutcome(summary["status"], summary["detail"])


def sites_of(plan: SweepPlan, broker: str | None, federation: str) -> RunsAtSites | None:
    """Returns None for a simulation. Raises: UserError if the sites could not do all runs."""
    experiments = plan.experiments
    if broker is None:
        if all(one.residents for one in experiments):
            raise UserError(
                "The sites in participation.residents need a shared broker. Add --broker, or "
                "simulate them (docs/papers.md)."
            )
        return None
    if not all(one.residents for one in experiments):
        raise UserError(
            "--broker is for sites. Name them in participation.residents, or remove it."
        )
    from fluffle.organiser.studies.run_series import check_proposed

    with_letters = [one for one in experiments if one.has_letters]
    check_proposed(with_letters, plan.cells[0].resolved.code, broker, federation)
    return RunsAtSites(broker, federation)


def check_ended(runs: Iterable[RunContext], slots: int) -> None:
    """Check that the user's classes still read and do what they did in these runs. One run
    stands for all that have the same classes.
    """
    from fluffle.aggregator.ledger.provenance import named_classes
    from fluffle.results.model_loading import last_stage
    from fluffle.runner.launch import reuse_task
    from fluffle.runner.placement import Placement

    checked = set()
    for run in runs:
        classes, stage = tuple(named_classes(run.experiment)), last_stage(run.folder)
        if classes not in checked and (stage.trial or stage.surroundings):
            checked.add(classes)
            with only_warnings(), reuse_task(run, Placement(slots=slots)):
                pass


def measure_finished(runs: Sequence[RunContext], slots: int) -> None:
    """Measure what the table needs of these ended runs: a result that has no test figures yet, and,
    if some runs have own models, the others' results by client.
    """
    from fluffle.runner.launch import reuse_task
    from fluffle.runner.placement import Placement
    from fluffle.worker.checks import logger

    compares = are_compared_by_client([run.folder for run in runs])
    for run in runs:
        by_client = compares and not run.experiment.residents and _lacks_clients(run.folder)
        if not (by_client or is_unmeasured(run.folder)):
            continue
        try:
            with (
                only_warnings(),
                logs.silence_logger(logger.log),
                reuse_task(run, Placement(slots=slots)),
            ):
                measure_result(run.folder, run.code)
                if by_client:
                    save_client_results(run.folder, run.code, unasked=True, always=True)
        except UserError as error:
            logs.warn(_log, "%s was not measured for the table: %s", run.folder.name, error)


def _lacks_clients(folder: Path) -> bool:
    with open_ledger(folder) as ledger:
        result = result_of(ledger, by_client=True)
    return result.measured_on == OF_GLOBAL and bool(result.final)


@contextmanager
def only_warnings() -> Iterator[None]:
    """Hide the progress of runs within the context, because the sweep shows its own progress.

    The log still reports how a file was read, but only once, and not for each run.
    """
    unchanged = logs.silence_logger(of_files, of_files.getEffectiveLevel())
    with unchanged, logs.silence_logger(logging.getLogger("fluffle"), logging.WARNING):
        yield
