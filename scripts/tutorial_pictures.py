"""Makes the pictures of the manual in docs/images, by following the tutorial.

    python scripts/tutorial_pictures.py           # all of them; needs Chromium and Docker
    python scripts/tutorial_pictures.py readme 2  # only the live page and that of step 2

The steps print their results, so that you can compare the pages with them.
"""

import io
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from PIL import Image

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

from tests.browser import Browser, chromium  # noqa: E402
from tests.compose.tutorial import reader_with_docker  # noqa: E402
from tests.tutorial import Reader  # noqa: E402

IMAGES = ROOT / "docs" / "images"
#: On the live page.
CURVES_BY_TIME = """
const along = document.getElementById('along');
along.value = 'time';
along.dispatchEvent(new Event('change'));
"""
#: In a report.
BEGIN_AT_COMPARISON = """
const title = document.getElementById('compared').parentElement.previousElementSibling;
while (title.previousElementSibling) title.previousElementSibling.remove();
"""
#: On the first page of RabbitMQ's UI.
LOG_IN = """
document.querySelector('input[name=username]').value = 'admin';
document.querySelector('input[name=password]').value = 'PASSWORD';
document.querySelector('input[type=submit]').click();
"""


def wait_for(browser: Browser, selector: str) -> None:
    deadline = time.monotonic() + 120
    while browser.evaluate(f"return document.querySelector({selector!r}) === null"):
        if time.monotonic() > deadline:
            sys.exit(f"The page never shows {selector}.")
        time.sleep(0.5)


def photograph(browser: Browser, name: str, height: int) -> None:
    """Save the top of the page, with a palette, which makes the file a third as large."""
    size = {"width": 1280, "height": height, "deviceScaleFactor": 1.5, "mobile": False}
    browser.command("Emulation.setDeviceMetricsOverride", **size)
    time.sleep(1)  # the page draws its charts again for the new width
    picture = Image.open(io.BytesIO(browser.screenshot())).convert("RGB")
    picture.quantize(128, Image.Quantize.FASTOCTREE).save(IMAGES / name, optimize=True)


def photograph_live_page(folder: Path, url: str, name: str, height: int) -> None:
    with chromium(folder) as browser:
        browser.open(url)
        wait_for(browser, "#lead figure")
        browser.evaluate(CURVES_BY_TIME)
        photograph(browser, name, height)


def readme(folder: Path) -> None:
    fluffle = [sys.executable, "-m", "fluffle"]
    run = folder / "stragglers"
    settings = ["--set", "experiment.versions=80", "--set", "devices.dropout=0.1"]
    simulate = ["run", "stragglers", "--clock", "virtual", "--out", str(run), *settings]
    subprocess.run([*fluffle, *simulate], check=True)
    watch = [*fluffle, "watch", str(run), "--port", "0"]
    with subprocess.Popen(watch, stdout=subprocess.PIPE, text=True) as server:
        try:
            url = server.stdout.readline().split()[2]
            photograph_live_page(folder, url, "live-page.png", 585)
        finally:
            server.terminate()


def step_1(folder: Path) -> None:
    reader = Reader(folder)
    reader.types(1, "--out runs/first")
    print(reader.types(1, "fluffle baselines"))
    figure = folder / "runs/first/report/accuracy-by-updates.svg"
    shutil.copy(figure, IMAGES / "tutorial-baselines.svg")


def step_2(folder: Path) -> None:
    reader = Reader(folder)
    reader.saves(2)
    print(reader.types(2, "fluffle run"))
    shutil.copy(folder / "runs/compared/accuracy-by-time.svg", IMAGES / "tutorial-slow-clients.svg")


def step_3(folder: Path) -> None:
    reader = Reader(folder)
    reader.saves(2)
    reader.saves(3)
    reader.types(3, "fluffle sweep")
    print(reader.types(3, "fluffle results"))
    figure = folder / "runs/methods/report/accuracy-by-time.svg"
    shutil.copy(figure, IMAGES / "tutorial-methods.svg")
    with chromium(folder) as browser:
        browser.open(figure.with_name("report.html").as_uri())
        browser.evaluate(BEGIN_AT_COMPARISON)
        photograph(browser, "report-compare.png", 836)


def step_4(folder: Path) -> None:
    with reader_with_docker(folder) as reader, chromium(folder / "runs") as browser:
        reader.kills_a_worker_and_the_aggregator()
        browser.open(f"{reader.ui}/#/queues")
        wait_for(browser, "input[name=password]")
        browser.evaluate(LOG_IN.replace("PASSWORD", reader.password))
        wait_for(browser, "#queues-table-section table.list")
        photograph(browser, "tutorial-queues.png", 620)
        reader.types(4, "start aggregator")
        reader.waits_for_versions(8)
        print(reader.types(4, "fluffle verify"))


PICTURES: dict[str, Callable[[Path], None]] = {
    "readme": readme,
    "1": step_1,
    "2": step_2,
    "3": step_3,
    "4": step_4,
}

if __name__ == "__main__":
    wanted = sys.argv[1:] or list(PICTURES)
    if not set(wanted) <= set(PICTURES):
        sys.exit(f"Choose from: {' '.join(PICTURES)}")
    for name in wanted:
        with tempfile.TemporaryDirectory() as scratch:
            PICTURES[name](Path(scratch))
