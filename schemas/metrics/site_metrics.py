"""How the metrics of sites' held-out examples are told apart from those of an evaluator.

Both are an ``Evaluation``. Its field ``worker`` says who measured: ``site:NAME`` for one site, and
``sites:HASH`` for the mean over several sites, which only the aggregator makes.
"""

import hashlib
from collections.abc import Iterable

#: The beginnings of ``worker``.
ONE_SITE = "site:"
MEAN = "sites:"
#: The yardstick of all evaluators.
EVALUATOR = "evaluator"


def site_of(worker: str) -> str | None:
    """Returns the site that has made an evaluation; None if no single site has made it."""
    return worker.removeprefix(ONE_SITE) if worker.startswith(ONE_SITE) else None


def mean_of(sites: Iterable[str]) -> str:
    """Returns the ``worker`` of a mean over these sites."""
    return MEAN + hashlib.sha256(" ".join(sorted(sites)).encode()).hexdigest()[:16]


def is_mean(worker: str) -> bool:
    """Returns whether an evaluation is a mean over sites."""
    return worker.startswith(MEAN)


def evaluation_set_name(worker: str) -> str:
    """Returns a name for the examples of an evaluation. Only results with the same yardstick can be
    compared.
    """
    return worker if is_mean(worker) else EVALUATOR
