"""Approves a study at a site, and reads what the site has sent."""

from pathlib import Path

from fluffle.site import audit_log
from tests.cli import says
from tests.integration.processes import wait_until


def approve(site, study, *more):
    wait_until(Path(site, "studies", study, "study.json").exists)
    says("site", "approve", site, study, "--data", f"tables/{site}.csv", *more)


def sent(site):
    log = audit_log.read(Path(site, "audit.jsonl"))
    return [entry for entry in log if entry["what"] == "sending" and entry["type"] != "standings"]
