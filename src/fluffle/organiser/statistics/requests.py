"""Asks the sites of an experiment for statistics of their data."""

import logging
from pathlib import Path

from fluffle.organiser.requests.asking import Answers, Requester, request_for
from fluffle.schemas import Experiment
from fluffle.schemas.study.statistics import Statistics

_log = logging.getLogger(__name__)


def ask_for_statistics(
    experiment: Experiment, code: Path, url: str, federation: str, wait_s: float
) -> Answers[Statistics]:
    """Returns the sites' answers. wait_s: how long a site may be silent."""
    request = request_for(experiment, code)
    _log.info("asking the sites for statistics")
    answers = Requester(url, federation, wait_s).ask(request, experiment.residents, Statistics)
    for site in [site for site, one in answers.figures.items() if not one.examples]:
        del answers.figures[site]
        answers.refusals[site] = "the site has no examples"
    return answers
