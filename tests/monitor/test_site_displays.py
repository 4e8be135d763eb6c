"""Each site's metrics, and the site that is far from the others, wherever a run is shown."""

import json
import time
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from fluffle.monitor.live.run_snapshot import RunReading
from fluffle.monitor.prometheus import AggregatorMetrics, new_registry
from fluffle.report.page import write_report
from fluffle.schemas.wire.run_status import LIVE
from tests.aggregator.scripted_sites import SiteFederation
from tests.integration.processes import wait_until
from tests.stored.commands import fluffle

FAR = "version 3 has accuracy 47.00% at this site, but 92.00% at the other sites"


def measure(run: SiteFederation, north: float, south: float, west: float) -> None:
    for site, accuracy in (("north", north), ("south", south), ("west", west)):
        run.share(site, accuracy=accuracy, loss=1 - accuracy)


@pytest.fixture
def run(tmp_path: Path) -> SiteFederation:
    sites = ["north", "south", "west", "quiet"]
    made = SiteFederation(tmp_path / "run", sites, aggregation={"quorum": 1})
    for accuracies in ((0.5, 0.5, 0.5), (0.7, 0.5, 0.7), (0.8, 0.5, 0.8)):
        measure(made, *accuracies)
        made.train("quiet")
    measure(made, 0.93, 0.47, 0.91)
    return made


def test_status_has_a_row_for_each_site_and_names_the_far_one(run: SiteFederation) -> None:
    words = " ".join(fluffle("status", run.folder)[1].split())
    assert "north 3 100 93.00% 0.07 south 3 100 47.00% 0.53" in words
    assert "quiet not shared – – – mean of sites 77.00% 0.23" in words
    assert f"south: {FAR}" in words


def test_status_counts_plain_clients_until_they_fall_silent(tmp_path: Path) -> None:
    run = SiteFederation(tmp_path / "run", ["north", "south"], aggregation={"quorum": 1})

    def status() -> str:
        began = time.time()
        wait_until(lambda: run.settle() or written_at(run.folder) > began)
        return " ".join(fluffle("status", run.folder)[1].split())

    for site in ("north", "south"):
        run.train(site)
    assert "connected 2 sites" in (said := status())
    assert "No site is connected" not in said
    for _ in range(3):
        run.now += 3600
        run.train("north")
    assert run.service.presence.workers == 1


def written_at(folder: Path) -> float:
    return json.loads((folder / LIVE).read_bytes())["at"] if (folder / LIVE).exists() else 0.0


def test_the_mean_in_the_table_leaves_out_an_outdated_result(run: SiteFederation) -> None:
    for _ in range(9):
        run.train("quiet")
    run.share("north", accuracy=0.99, loss=0.01)
    assert "mean of 1 of 3 sites 99.00% 0.01" in " ".join(fluffle("status", run.folder)[1].split())


def test_prometheus_has_series_only_of_sites_that_share(run: SiteFederation) -> None:
    AggregatorMetrics(registry := new_registry(), run.folder)
    text = generate_latest(registry).decode()
    assert 'fluffle_site_held_out{metric="accuracy",site="south"} 0.47' in text
    assert 'fluffle_site_evaluated_version{site="south"} 3.0' in text
    far = [line for line in text.splitlines() if line.startswith("fluffle_site_far")]
    assert [line.partition("=")[2] for line in far] == [
        '"north"} 0.0',
        '"south"} 1.0',
        '"west"} 0.0',
    ]


def test_the_live_page_gets_a_growing_curve_for_each_site(run: SiteFederation) -> None:
    reading = RunReading(run.folder, "run")
    first = reading.look()
    assert first is not None
    assert [site["name"] for site in first["sites"]] == ["south", "north", "west", "quiet"]
    assert first["sites"][0]["far"].startswith(FAR)
    run.train("quiet")
    measure(run, 0.9, 0.9, 0.9)
    later = reading.look()
    assert later is not None
    _, south, _, quiet = later["sites"]
    assert [curve["name"] for curve in south["curves"]] == ["accuracy", "loss"]
    points = [(version, value) for version, _, value in south["curves"][0]["points"]]
    assert points == list(enumerate([0.5, 0.5, 0.5, 0.47, 0.9]))
    assert (south["far"], quiet["curves"]) == ("", [])


@pytest.mark.slow
def test_the_report_has_a_table_and_a_figure(run: SiteFederation, tmp_path: Path) -> None:
    page = write_report([run.folder], tmp_path / "report").read_text(encoding="utf-8")
    assert '<th scope="row">south</th><td>3</td><td>100</td><td>47.00%</td>' in page
    assert f"<strong>south:</strong> {FAR}" in page
    figure = (tmp_path / "report" / "by-site.svg").read_text(encoding="utf-8")
    assert [site in figure for site in ("north", "south", "quiet")] == [True, True, False]
