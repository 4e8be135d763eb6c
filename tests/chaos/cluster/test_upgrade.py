"""From RabbitMQ 4.0 to 4.3 on three nodes, under a run (docs/reference/broker.md).

All nodes at once: 4.3 wants feature flags of every node that 4.0 does not know.
"""

from pathlib import Path

import pytest

from tests.broker.cluster.nodes import running_cluster
from tests.broker.cluster.releases import release
from tests.chaos.processes.federations import COHORT, COMMON, check, cluster_federation
from tests.integration.processes import Start

pytestmark = [pytest.mark.cluster, pytest.mark.tensorflow, pytest.mark.nightly]


@pytest.mark.timeout(900)
def test_a_run_goes_on_through_an_upgrade_from_4_0_to_4_3(start: Start, tmp_path: Path) -> None:
    older, newer = release(tmp_path / "4.0", "4.0"), release(tmp_path / "4.3", "4.3")
    with (
        running_cluster(older) as cluster,
        cluster_federation(1, COMMON + COHORT, cluster) as chaos,
    ):
        first = cluster.nodes[0]
        chaos.wait_for_version(2)
        # Given a run, and the flag that 4.3 cannot do without
        first.ctl("enable_feature_flag", "all")
        first.ctl("enable_feature_flag", "--experimental", "khepri_db")
        chaos.note(f"all nodes are {first.ctl('version').strip()} with Khepri")
        chaos.wait_for_version(chaos.version + 2)
        # When all nodes stop, and come back on their data as the newer release
        for node in cluster.nodes:
            node.terminate()
        chaos.note("all nodes are down")
        cluster.start(newer)
        first.ctl("enable_feature_flag", "all")
        chaos.note(f"all nodes are {first.ctl('version').strip()}")
        chaos.wait_until_whole()
        chaos.wait_for_version(chaos.version + 2)
        # Then any one of them may die, and nothing was lost or counted twice
        first.kill()
        chaos.note("the first one is killed")
        chaos.wait_for_version(chaos.version + 2)
        first.start()
        chaos.wait_until_whole()
        last = chaos.finish(after=2)
        check(start, chaos, last, cohort=True)
