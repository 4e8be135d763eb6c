"""A study in rounds, from the approvals to the loss of the centre with its broker."""

from dataclasses import astuple
from pathlib import Path

import pytest

from fluffle.broker.admin.permissions import site_rights
from fluffle.broker.topology import Topology
from tests.cli import says
from tests.integration.processes import version, wait_until
from tests.integration.study_federation import Federation, refusals, status, wards

__all__ = ["wards"]
pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

ROUNDS = """
experiment = { name = "new", versions = 3 }
task = { name = "new.py:Ward", clients = 0 }
participation = { mode = "cohort", residents = ["lab-1", "lab-2"] }
evaluation = { every_updates = 0 }
update = [{ kind = "top_k", share = 0.5 }]
"""


def test_a_backup_continues_with_the_approvals_and_says_what_is_lost(wards: Federation) -> None:
    # Given rounds that have waited for the second approval
    Path("new.toml").write_text(ROUNDS)
    sites = {n: wards.start("site", "join", wards.site(n), "--stay") for n in ("lab-1", "lab-2")}
    study = wards.propose("new", "--trainings", "100")
    lead = wards.lead("new", "run")
    wait_until(lambda: refusals("run"), lead)
    for name, site in sites.items():
        wait_until(lambda site=site: "proposes the study" in site.output, site)
        assert version(Path("run")) == 0
        says("site", "approve", name, study, "--data", f"{name}/data")
        wait_until(lambda site=site: "version 0: trained" in site.output, site)
    assert lead.wait() == 0, lead.output
    # A mailbox holds one model, so the next aggregator could displace this run's last version.
    wait_until(lambda: all("is over" in site.output for site in sites.values()))
    says("backup", "run", "backup")
    longer = ("--set", "experiment.versions=7")
    assert wards.lead("new", "run", *longer).wait() == 0
    wait_until(lambda: all(site.output.count("is over") == 2 for site in sites.values()))
    # When the centre is lost, and continues from the backup
    wards.node.clear()
    for name in sites:
        wards.node.ctl("add_user", name, "word")
        wards.node.ctl("set_permissions", name, *astuple(site_rights(Topology(wards.name), name)))
    lead = wards.lead("new", "backup", *longer)
    # Then
    assert lead.wait() == 0, lead.output
    assert status("backup")["updates_counted"] > 6
    assert "4 versions are lost" in lead.output
    wait_until(lambda: "approved" in says("study", "status", *wards.place))
