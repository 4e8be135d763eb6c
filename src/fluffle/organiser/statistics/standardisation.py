"""Asks the sites before a run for the scales of a study's columns, or for ``task.encoding``."""

import logging
from pathlib import Path

from fluffle.aggregator.ledger.rollback import first_columns, first_encoding
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.base.errors import UserError, printable
from fluffle.broker.admin.organiser_letters import letters_from_sites
from fluffle.organiser.statistics.pooled_encoding import learnt_values
from fluffle.organiser.statistics.pooling import PooledStatistics
from fluffle.organiser.statistics.requests import ask_for_statistics
from fluffle.schemas import Experiment
from fluffle.schemas.metadata.table_encoding import LEARNT_VALUES
from fluffle.schemas.study.proposals import Refusal, StudyStatuses
from fluffle.schemas.study.statistics import Statistics
from fluffle.schemas.tables.columns import MAX_BYTES, DeclaredColumn, with_earlier_scales
from fluffle.schemas.tables.task_and_partition import OF_SITES

_log = logging.getLogger(__name__)

#: In seconds: how long the sites may be silent, and when they are asked again at the latest.
_ANSWER_S = 60.0
_AGAIN_S = 600.0
_WITHOUT_DECISION_S = 20.0
_COMPARE = "To find another unit at a site, run fluffle statistics."


def with_scales(run: RunContext, url: str, federation: str) -> Experiment:
    """Returns the experiment of a new run with a scale for each declared column, or with its
    encoding. Waits for the sites' decisions.
    """
    experiment = run.experiment
    needs_encoding = experiment.task.encoding == OF_SITES
    if not (experiment.task.columns or needs_encoding) or read_run_meta(run.folder):
        return experiment  # the ledger has the values
    if needs_encoding:
        text = first_encoding(run.folder) or _encoding(_pooled(run, url, federation))
        task = experiment.task.model_copy(update={"encoding": text})
        return experiment.model_copy(update={"task": task})
    columns = with_earlier_scales(experiment.task.columns or (), first_columns(run.folder))
    if not any(column.lacks_scale for column in columns):
        _log.info(f"the run asks for no statistics. {_COMPARE}")
    else:
        pooled = _pooled(run, url, federation)
        columns = tuple(_scaled(one, pooled) if one.lacks_scale else one for one in columns)
    return experiment.model_copy(update={"task": experiment.task.with_columns(columns)})


def _pooled(run: RunContext, url: str, federation: str) -> PooledStatistics:
    pooled = PooledStatistics(_answers(run.experiment, run.code, url, federation))
    for difference in pooled.differences() if pooled.answers else ():
        _log.warning(printable(difference, 2000))
    return pooled


def _encoding(pooled: PooledStatistics) -> str:
    if not pooled.answers:
        raise UserError("task.encoding: no site has sent statistics. The lines above say why.")
    values = learnt_values(pooled)
    if not values:
        _log.warning("task.encoding has no effect, because the task's reader lacks no value")
    text = LEARNT_VALUES.dump_json(values)
    if len(text) > MAX_BYTES:
        raise UserError(
            f"task.encoding: the values need more than {MAX_BYTES:,} bytes. Write the longest "
            "lists of categories into the task: fluffle statistics prints them."
        )
    whose = ", ".join(pooled.answers)
    _log.info(f"the run has the encoding of {whose}: {printable(text.decode(), 400)}")
    return text.decode()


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
        if experiment.task.encoding:  # these sites have neither
            pause_s = _WITHOUT_DECISION_S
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
