"""The warning about a large site with little weight names the cause."""

import pytest

from fluffle.monitor.participation_warnings import participation_warnings
from fluffle.results.run_folders import read_summary
from fluffle.schemas.study.proposals import WITHDRAWN
from tests.aggregator.scripted_sites import SiteFederation

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("state", "said"),
    [("withdrawn", "has left the run"), ("silent", "may have left"), ("slow", "only slow")],
)
def test_more_versions_are_advised_only_for_a_site_that_is_there(tmp_path, state, said):
    run = SiteFederation(tmp_path, "abcd")
    run.train("d", examples=150)
    for lap in range(20):
        for site in "abc":
            run.train(site)
        run.wait(600)
        if (lap, state) == (2, "withdrawn"):
            run.tell("d", "unable", f"{WITHDRAWN}the study")
        if (lap, state) == (12, "slow"):
            run.train("d", examples=150)
    run.die()
    (warning,) = participation_warnings(read_summary(tmp_path, 0.0))
    assert "Client d has 50% of the examples" in warning
    assert said in warning
