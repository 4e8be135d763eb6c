"""Fixtures and helpers for reading the live page in a real browser."""

import re
from collections.abc import Iterator

import pytest

from tests.browser import Browser, chromium
from tests.integration.processes import Started, wait_until

#: The version and the status that a reader sees.
SHOWN = """
const version = document.querySelector('.tile b');
return [version ? parseInt(version.textContent.replace(/,/g, '')) : -1,
        document.getElementById('status').textContent];
"""
#: Tables that can only be read by scrolling sideways, and tiles whose text does not fit.
CUT_OFF = """
return [...document.querySelectorAll('.scroll, .tile > *, .wide')]
  .filter(one => one.scrollWidth > one.clientWidth).map(one => one.textContent);
"""
WIDER = "return document.documentElement.scrollWidth - document.documentElement.clientWidth"


@pytest.fixture(scope="module")
def window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with chromium(tmp_path_factory.mktemp("browser")) as one:
        yield one


@pytest.fixture
def browser(window: Browser) -> Iterator[Browser]:
    """The window, without a page, messages or a screen size of an earlier test."""
    window.console()
    yield window
    window.open("about:blank")
    window.command("Emulation.clearDeviceMetricsOverride")
    window.command("Emulation.setEmulatedMedia", features=[])


def seen(browser: Browser) -> str:
    """What a reader reads."""
    return str(browser.evaluate("return document.body.innerText"))


def served(watch: Started) -> str:
    """Where its page is, once it says so."""
    wait_until(lambda: "Watching at" in watch.output, watch)
    found = re.search(r"http://\S+", watch.output)
    assert found is not None
    return found[0]


def texts(browser: Browser, selector: str) -> list[str]:
    found = f"[...document.querySelectorAll('{selector}')]"
    return list(browser.evaluate(f"return {found}.map(one => one.textContent)"))


def check_fits(browser: Browser) -> None:
    """Nothing is cut off, on a phone and on a desk."""
    for width in (390, 1280):
        size = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width == 390}
        browser.command("Emulation.setDeviceMetricsOverride", **size)
        wait_until(lambda: browser.evaluate(WIDER) == 0)  # charts are drawn again
        assert browser.evaluate(CUT_OFF) == []
