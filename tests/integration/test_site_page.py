"""An approver on another computer uses the page of a running site."""

import re
from pathlib import Path

import pytest

from fluffle.site import audit_log
from tests.browser import chromium
from tests.integration.processes import wait_until
from tests.integration.study_federation import Federation, status
from tests.integration.study_federation import wards as wards
from tests.site.page_driver import Person
from tests.tunnel import ssh_tunnel

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(400)]


def test_through_a_tunnel_a_person_approves_and_withdraws_and_keeps_the_results(
    wards: Federation, tmp_path: Path
) -> None:
    folder = wards.site("lab-1")
    wards.propose("new", "--trainings", "100000")
    site = wards.start("site", "join", folder, "--stay")
    page = wards.start("site", "page", folder, "--port", "0")
    wait_until(lambda: "Ctrl-C" in page.output, page)
    address, _, secret = re.findall(r"http\S+", page.output)[0].partition("#")
    with ssh_tunnel(address) as tunnel, chromium(tmp_path) as browser:
        ada = Person(browser)
        browser.open(f"{tunnel.url}#{secret}")
        ada.sees("It waits for your decision")
        ada.enters(data="data")
        ada.decides("Approve", "Ada")
        ada.sees("approved by Ada")
        # One run ends, and the site withdraws during the next
        assert wards.lead("new", "whole").wait() == 0
        whole = status("whole")["run_id"]
        wait_until((folder / "models" / whole / "report.json").exists, site)
        lead = wards.lead("new", "cut", "--set", "versions=100000")

        def trained_runs() -> list[str]:
            lines = audit_log.read(folder / "audit.jsonl")
            return [one["run_id"] for one in lines if one.get("type") == "client-update"]

        wait_until(lambda: trained_runs()[-1] != whole, lead, site)
        ada.decides("Withdraw", "Bo")
        ada.sees("withdrawn by Bo")
        cut = trained_runs()[-1]
        ada.clicks("What has left")
        ada.sees(f"runs: {whole}, {cut}")
        ada.clicks("Result")
        ada.sees(f"Run {whole}, version 2")
        ada.sees(f"Run {cut}, the training of version")
        # Without the tunnel, the page claims nothing about the site, and it needs no new link
        tunnel.cut()
        ada.sees("server does not answer")
        assert "connected" not in ada.reads()
        tunnel.open()
        ada.sees("connected")
        assert "does not answer" not in ada.reads()
