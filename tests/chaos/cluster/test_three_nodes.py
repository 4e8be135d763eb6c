"""Whatever happens to real processes and to three nodes of RabbitMQ, each of which is killed.

``make test-brokers VERSIONS=4.3 SUITES=chaos-cluster FAULTS=1000 SEED=7`` for a night of it.
"""

import os

import pytest

from tests.broker.cluster.nodes import running_cluster
from tests.chaos.processes.faults import NODES, draw
from tests.chaos.processes.federations import (
    COHORT,
    COMMON,
    CONCURRENT,
    check,
    cluster_federation,
)
from tests.integration.processes import Start

pytestmark = [pytest.mark.cluster, pytest.mark.tensorflow, pytest.mark.nightly]

#: The default is one of every kind.
FAULTS = int(os.environ.get("FLUFFLE_CHAOS_FAULTS", "11"))
SEED = int(os.environ.get("FLUFFLE_CHAOS_SEED", "1"))


@pytest.mark.timeout(900 + 60 * FAULTS)
@pytest.mark.parametrize(
    ("experiment", "count"),
    [(COMMON + COHORT, FAULTS), (COMMON + CONCURRENT, max(11, FAULTS // 4))],
    ids=["cohort", "concurrent"],
)
def test_a_run_survives_whatever_is_done_to_it_and_to_three_nodes(
    start: Start, experiment: str, count: int
) -> None:
    with running_cluster() as cluster, cluster_federation(SEED, experiment, cluster) as chaos:
        # Given a run to which all this has happened, without a hand that helped
        chaos.let_loose(draw(SEED, count, NODES))
        # When it may come to its end
        last = chaos.finish(after=3)
        # Then nothing is lost, counted twice or changed
        check(start, chaos, last, cohort=CONCURRENT not in experiment)
