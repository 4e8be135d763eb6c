"""A person in front of a site's page."""

from __future__ import annotations

import json
from dataclasses import dataclass

from tests.browser import Browser
from tests.integration.processes import wait_until


@dataclass
class Person:
    browser: Browser

    def reads(self) -> str:
        return self.browser.evaluate("return document.body.innerText")

    def sees(self, text: str) -> None:
        wait_until(lambda: text in self.reads())

    def clicks(self, label: str) -> None:
        """Presses the last visible button, fold or label that has this text."""
        self.browser.evaluate(
            "[...document.querySelectorAll('button, summary, label')]"
            ".findLast(one => one.checkVisibility()"
            f" && one.innerText.includes({json.dumps(label)})).click()"
        )

    def enters(self, **fields: str) -> None:
        for name, text in fields.items():
            self.browser.evaluate(f"document.getElementById('{name}').value = {json.dumps(text)}")

    def decides(self, verb: str, name: str, **fields: str) -> None:
        self.clicks(f"{verb}…")
        self.enters(person=name, **fields)
        self.clicks(verb)
