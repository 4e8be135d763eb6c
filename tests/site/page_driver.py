"""A person in front of a site's page."""

import json
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from fluffle.site.page.server import SiteServer
from tests.browser import Browser, chromium
from tests.integration.processes import wait_until


@dataclass
class Person:
    browser: Browser

    def reads(self) -> str:
        return self.browser.evaluate("return document.body.innerText")

    def reads_on_paper(self) -> str:
        self.browser.command("Emulation.setEmulatedMedia", media="print")
        text = self.reads()
        self.browser.command("Emulation.setEmulatedMedia", media="")
        return text

    def reads_beside(self, field: str) -> str:
        return self.browser.evaluate(f"return document.getElementById('{field}-fault').innerText")

    def sees(self, text: str) -> None:
        wait_until(lambda: text in self.reads())

    def clicks(self, label: str) -> None:
        """Presses the last visible button, fold or label that has this text."""
        self.browser.evaluate(
            "[...document.querySelectorAll('button, summary, label')]"
            ".findLast(one => one.checkVisibility()"
            f" && one.innerText.includes({json.dumps(label)})).click()"
        )

    def chooses(self, sha256: str) -> None:
        """Opens a version in the list of studies."""
        self.sees(sha256[:12])
        self.browser.evaluate(f"document.querySelector('nav [value=\"{sha256}\"]').click()")
        wait_until(lambda: sha256 in self.reads_on_paper())

    def finds_in(self, *fields: str) -> list[str]:
        script = "return document.getElementById('{}').value"
        return [self.browser.evaluate(script.format(field)) for field in fields]

    def enters(self, **fields: str) -> None:
        for name, text in fields.items():
            self.browser.evaluate(f"document.getElementById('{name}').value = {json.dumps(text)}")

    def decides(self, verb: str, name: str, **fields: str) -> None:
        self.clicks(f"{verb}…")
        self.enters(person=name, **fields)
        self.clicks(verb)


@pytest.fixture
def page(tasks: object) -> Iterator[SiteServer]:
    """The page of the folder ``site``."""
    server = SiteServer(Path("site"), 0)
    thread = threading.Thread(target=server.serve)
    thread.start()
    yield server
    server.end()
    thread.join()


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """The tests of a file share it. Each has a server with its own origin."""
    with chromium(tmp_path_factory.mktemp("browser")) as shared:
        yield shared


@pytest.fixture
def ada(page: SiteServer, browser: Browser) -> Iterator[Person]:
    yield Person(browser)
    browser.open("about:blank")
