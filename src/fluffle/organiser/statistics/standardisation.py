"""Finds the means and deviations of a study's columns before its run begins."""

import logging
from pathlib import Path

from fluffle.aggregator.ledger.rollback import first_columns
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.base.errors import printable
from fluffle.broker.admin.organiser_letters import letters_from_sites
from fluffle.organiser.statistics.pooling import PooledStatistics
from fluffle.organiser.statistics.requests import ask_for_statistics
from fluffle.schemas import Experiment
from fluffle.schemas.study.proposals import Refusal, StudyStatuses
from fluffle.schemas.study.statistics import Statistics
from fluffle.schemas.tables.columns import DeclaredColumn, with_earlier_scales

_log = logging.getLogger(__name__)

#: In seconds: how long the sites may be silent, and when they are asked again at the latest.
_ANSWER_S = 60.0
_AGAIN_S = 600.0
_COMPARE = "To find another unit at a site, run fluffle statistics."


def with_scales(run: RunContext, url: str, federation: str) -> Experiment:
    """Returns the experiment of a new run with a scale for each declared column. Waits for the
    sites' decisions.
    """
    experiment = run.experiment
    if not experiment.task.columns or read_run_meta(run.folder):  # the ledger has the scales
        return experiment
    columns = with_earlier_scales(experiment.task.columns, first_columns(run.folder))
    if not any(column.lacks_scale for column in columns):
        _log.info(f"the run asks for no statistics. {_COMPARE}")
    else:
        pooled = PooledStatistics(_answers(experiment, run.code, url, federation))
        for difference in pooled.differences() if pooled.answers else ():
            _log.warning(printable(difference, 2000))
        columns = tuple(_scaled(one, pooled) if one.lacks_scale else one for one in columns)
    return experiment.model_copy(update={"task": experiment.task.with_columns(columns)})


def _answers(
    experiment: Experiment, code: Path, url: str, federation: str
) -> dict[str, Statistics]:
    sites = experiment.residents
    needs_all = experiment.has_site_rounds and experiment.awaits_trainings  # as the first round
    condition = "each site is ready or has said no" if needs_all else "half of its sites are ready"
    while True:
        standings = letters_from_sites(url, federation, StudyStatuses)
        answers = ask_for_statistics(experiment, code, url, federation, _ANSWER_S)
        for site, why in (answers.refusals | answers.unanswered).items():
            _log.warning(f"no statistics of {site}: {why}")
        ready = answers.ready
        declined = [site for site, why in answers.refusals.items() if Refusal.of(why).is_decision]
        late = [site for site in sites if site not in ready + declined]
        if (ready and not late) if needs_all else 2 * len(ready) >= len(sites):
            if late:
                _log.warning(f"the run begins without {', '.join(late)}. {_COMPARE}")
            return answers.figures
        _log.info(
            f"The run begins when {condition}. To begin with fewer, list only these "
            "in participation.residents, and add the others later."
        )
        # Each request is in the sites' audit logs, so wait for a decision before the next one.
        pause_s = _ANSWER_S if answers.unanswered else _AGAIN_S
        letters_from_sites(url, federation, StudyStatuses, wait_s=pause_s, enough=standings.__ne__)


def _scaled(column: DeclaredColumn, pooled: PooledStatistics) -> DeclaredColumn:
    for found in pooled.inputs():
        # If the task changes its inputs, sites describe these, and not their tables.
        is_raw = all(one.encoded for one in found.by_site.values())
        if found.name == column.name and is_raw and (spread := found.spread):
            _log.info(
                f"{column.name} has mean {spread.mean:.4g} and deviation {spread.deviation:.3g} at "
                f"{', '.join(found.spreads)}"
            )
            return column.scaled(float(f"{spread.mean:.7g}"), float(f"{spread.deviation:.4g}"))
    _log.warning(f"no site has described {column.name}, so the run scales it by its range")
    return column.completed()
