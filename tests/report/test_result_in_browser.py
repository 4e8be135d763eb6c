"""The live page, the report and the commands show one result, and name the clients."""

from pathlib import Path

import pytest

from fluffle.report.curves import progress
from fluffle.report.figures import PICTURES
from fluffle.report.page import write_report
from fluffle.report.run_data import read_runs
from tests.browser import Browser
from tests.forked import fluffle
from tests.integration.conftest import start as start
from tests.integration.processes import Start, wait_until
from tests.live_page import SHOWN, check_fits, seen, served, texts
from tests.live_page import browser as browser
from tests.live_page import window as window
from tests.monitor.named_wards import NAMES, write_wards
from tests.runs import write_run

pytestmark = pytest.mark.slow

#: Scrolls the table to its end. Returns how far, and where the name of its first row then begins.
SCROLLED = """
const frame = document.querySelector('#facts').parentNode;
const left = one => one.getBoundingClientRect().left;
frame.scrollLeft = frame.scrollWidth;
return [frame.scrollLeft, left(frame.querySelector('tbody th')) - left(frame)];
"""


@pytest.fixture(scope="module")
def patient(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """A run of twenty named clients that patience has stopped, and what its command has printed."""
    folder = tmp_path_factory.mktemp("wards")
    words = (write_wards(folder, 20), "--clock", "virtual", "--slots", "1")
    done = fluffle("run", *words, "--set", "devices.delay_s=4", "--out", folder / "run")
    assert done.returncode == 0, done.stderr
    return folder / "run", done.stdout + done.stderr


def report_of(monkeypatch: pytest.MonkeyPatch, out: Path, runs: list[Path], *drawn: str) -> Path:
    """All figures together take seconds."""
    monkeypatch.setattr("fluffle.report.page.PICTURES", [p for p in PICTURES if p.name in drawn])
    return write_report(runs, out)


def test_everything_shows_the_result_and_not_the_discarded_last_version(
    patient, start: Start, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, summary = patient
    watch = start("watch", folder, "--port", 0)
    for printed in (summary, fluffle("status", folder).stdout):
        assert "version 3, the best one" in printed
        assert "84.62%" in printed
    browser.open(served(watch))
    wait_until(lambda: browser.evaluate(SHOWN) == [6, "finished"], watch)
    tile = ["test accuracy", "84.62%", "in version 3, the result"]
    assert texts(browser, ".tile:nth-child(2) > *") == tile
    assert texts(browser, "#lead figcaption span")[0] == "90.62% in version 3"
    assert "43.75" not in seen(browser)

    browser.open(report_of(monkeypatch, tmp_path, [folder], "accuracy-by-updates"))
    assert "test accuracy at the end84.62%" in texts(browser, "#facts tr")
    assert "best version, and not its last" in " ".join(texts(browser, "figure text"))
    (star,) = progress(read_runs([folder]), "updates").axes[0].collections
    assert star.get_offsets().tolist() == [[3 * 20, 84.625]]
    assert browser.console() == []


def test_a_table_names_each_client_and_no_advice_leads_nowhere(
    patient, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, _ = patient
    browser.open(report_of(monkeypatch, tmp_path, [folder], "response-times", "confusion"))
    heads = ["in the figures", "updates counted", "mean response time", "test accuracy"]
    assert texts(browser, ".clients thead th") == heads
    cells = iter(texts(browser, ".clients tbody tr > *"))
    rows = {name: rest for name, *rest in zip(*[cells] * 5, strict=True)}
    assert [rows[name][3] for name in NAMES] == [f"{50 + n}.00%" for n in range(20)]
    assert {row[1] for row in rows.values()} == {"6"}
    assert all(row[2].endswith(" s") for row in rows.values())
    labels = [name if short == "–" else short for name, (short, *_) in rows.items()]
    assert [text for text in texts(browser, "#response-times text") if text in labels] == labels
    assert len({*labels}) == 20
    assert "Confusion" not in seen(browser)
    check_fits(browser)


def test_few_clients_leave_no_group_empty_and_many_runs_keep_their_names_in_view(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = [write_run(tmp_path / f"run-{n}", metrics={}) for n in range(10)]
    browser.open(report_of(monkeypatch, tmp_path / "report", runs, "participation"))
    assert texts(browser, "#participation [id*=xtick] text") == ["1", "2", "3"]
    scrolled, name_at = browser.evaluate(SCROLLED)
    assert scrolled > 100
    assert abs(name_at) < 1


def test_the_arrow_keys_go_through_the_runs(start: Start, browser: Browser, tmp_path: Path) -> None:
    for name in "abc":
        write_run(tmp_path / "runs" / name)
    watch = start("watch", tmp_path / "runs", "--port", 0)
    browser.open(served(watch))
    wait_until(lambda: len(texts(browser, "#runs option")) == 4, watch)
    browser.evaluate("document.getElementById('runs').focus()")
    for name in "abc":
        browser.press_arrow_down()
        assert browser.evaluate("return document.activeElement.value") == name
        wait_until(lambda name=name: texts(browser, "#name") == [name], watch)
