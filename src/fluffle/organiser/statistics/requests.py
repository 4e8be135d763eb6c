"""Asks the sites of an experiment for statistics of their data, and collects their answers."""

from __future__ import annotations

import logging
import secrets
import time
from pathlib import Path

from fluffle.aggregator.strategies.base import default_algorithm
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.aggregator.task_headers import task_headers
from fluffle.base.errors import printable
from fluffle.broker.admin.organiser_letters import letters_from_sites, send_to_sites
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.study.statistics import Statistics, StatisticsRequest

_log = logging.getLogger(__name__)


def request_for(experiment: Experiment, code: Path, wait_s: float) -> StatisticsRequest:
    """Returns a request with the plan and the task that a run of this experiment would have."""
    if not experiment.residents:
        raise UserError(
            "The experiment has no sites. Name them in participation.residents. For simulated "
            "clients, use fluffle data show."
        )
    request_id = f"statistics-{secrets.token_hex(8)}"
    strategy = make_strategy(experiment, code)
    return StatisticsRequest(
        request_id=request_id,
        waits_until=time.time() + wait_s,
        plan=Plan.of(experiment, strategy.sends, default_algorithm(strategy), code=code),
        task=task_headers(request_id, experiment, code),
    )


def statistics_letters(
    experiment: Experiment, code: Path, url: str, federation: str, wait_s: float
) -> dict[str, Statistics]:
    """Asks the sites, and returns the letters of those that answer."""
    request = request_for(experiment, code, wait_s)
    sites = experiment.residents
    send_to_sites(url, federation, request)
    _log.info(f"waiting up to {wait_s:g} s for the sites' answers")
    letters = letters_from_sites(
        url,
        federation,
        Statistics,
        wanted=lambda letter: letter.request_id == request.request_id,
        wait_s=wait_s,
        enough=lambda found: found.keys() >= set(sites),
    )
    return {site: letters[site] for site in sites if site in letters}


def ask_for_statistics(
    experiment: Experiment, code: Path, url: str, federation: str, wait_s: float
) -> tuple[dict[str, Statistics], dict[str, str]]:
    """Returns the statistics by site, and for each other site why it has sent none."""
    letters = statistics_letters(experiment, code, url, federation, wait_s)
    answers = {}
    absent = {}
    for site in experiment.residents:
        letter = letters.get(site)
        if letter is None:
            absent[site] = (
                f"no answer within {wait_s:g} s (--wait). The site may be stopped, busy, outside "
                "its hours, or of an earlier release"
            )
        elif letter.refusal or not letter.examples:
            absent[site] = printable(letter.refusal, 400) or "the site has no examples"
        else:
            answers[site] = letter
    return answers, absent
