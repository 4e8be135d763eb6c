"""An approver on another computer uses the page of a running site."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fluffle.site import audit_log
from tests.browser import Browser
from tests.integration.processes import wait_until
from tests.integration.study_federation import Federation, refusals, status
from tests.integration.study_federation import wards as wards
from tests.site.page_driver import Person
from tests.site.page_driver import browser as browser
from tests.tunnel import ssh_tunnel

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(400)]


def link_to(wards: Federation, folder: Path) -> str:
    page = wards.start("site", "page", folder, "--port", "0")
    wait_until(lambda: "Ctrl-C" in page.output, page)
    return re.findall(r"http\S+", page.output)[0]


@contextmanager
def broker_away(wards: Federation) -> Iterator[None]:
    wards.node.ctl("stop_app")
    try:
        yield
    finally:
        wards.node.ctl("start_app")


def test_through_a_tunnel_a_person_approves_and_withdraws_and_keeps_the_results(
    wards: Federation, browser: Browser
) -> None:
    folder = wards.site("lab-1")
    wards.propose("new", "--trainings", "100000")
    site = wards.start("site", "join", folder, "--stay")
    address, _, secret = link_to(wards, folder).partition("#")
    with ssh_tunnel(address) as tunnel:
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


def test_a_withdrawal_without_the_broker_stops_the_update_that_waits(
    wards: Federation, browser: Browser
) -> None:
    def has_update() -> bool:
        lines = audit_log.read(folder / "audit.jsonl")
        return any(one.get("type") == "client-update" for one in lines)

    # Given a site that is in a training
    folder = wards.site("lab-1")
    (folder / "data/hold").touch()
    wards.propose("new")
    site = wards.start("site", "join", folder, "--stay")
    lead = wards.lead("new", "out")
    ada = Person(browser)
    browser.open(link_to(wards, folder))
    ada.sees("It waits for your decision")
    ada.enters(data="data")
    ada.decides("Approve", "Ada")
    wait_until((folder / "data/has-begun").exists, lead, site)
    # When the broker goes, the update gets ready, and a person withdraws
    with broker_away(wards):
        (folder / "data/hold").unlink()
        wait_until(has_update, site)
        ada.sees("not connected")
        ada.decides("Withdraw", "Bo", reason="consent ended")
        ada.sees("withdrawn by Bo")
    # Then the organiser gets the withdrawal, but never the update
    withdrawn = {"lab-1": {"state": "withdrawn", "reason": "consent ended"}}
    wait_until(lambda: wards.answers() == withdrawn, lead, site)
    wait_until(lambda: "the site has withdrawn the study new" in refusals("out"), lead, site)
    assert status("out")["updates_counted"] == 0
    wait_until(lambda: "not connected" not in ada.reads(), site)
    ada.clicks("What has left")
    ada.sees("The site has recalled 1 before")
