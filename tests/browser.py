"""A real browser, by the WebDriver protocol of chromedriver: no client library is needed."""

import base64
import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from tests.left_out import Lack

_PATIENCE_S = 60.0
_ATTEMPTS = 5
_ARGUMENTS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    *("--disable-dev-shm-usage", "--hide-scrollbars"),
)


class Browser:
    """One window. Addresses are files of this machine, and servers on it."""

    def __init__(self, driver: str, profile: Path) -> None:
        self._driver = driver
        options = {"args": [*_ARGUMENTS, f"--user-data-dir={profile}"]}
        wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
        answer = self._call("/session", {"capabilities": {"alwaysMatch": wanted}})
        self._session = f"/session/{answer['sessionId']}"

    def open(self, page: Path | str) -> None:
        url = page if isinstance(page, str) else page.resolve().as_uri()
        self._call(f"{self._session}/url", {"url": url})

    def evaluate(self, script: str) -> Any:
        """What this script returns."""
        return self._call(f"{self._session}/execute/sync", {"script": script, "args": []})

    def console(self) -> list[str]:
        """What was said on the console since the last call, by the page or the browser."""
        entries = self._call(f"{self._session}/se/log", {"type": "browser"})
        return [entry["message"] for entry in entries]

    def command(self, name: str, **parameters: Any) -> Any:
        """One of the browser's own, as Emulation.setEmulatedMedia."""
        return self._call(f"{self._session}/goog/cdp/execute", {"cmd": name, "params": parameters})

    def press_arrow_down(self) -> None:
        for kind in ("rawKeyDown", "keyUp"):
            key = {"key": "ArrowDown", "windowsVirtualKeyCode": 40}
            self.command("Input.dispatchKeyEvent", type=kind, **key)

    def screenshot(self) -> bytes:
        """What the window shows, as PNG."""
        return base64.b64decode(self._call(f"{self._session}/screenshot", None, "GET"))

    def close(self) -> None:
        self._call(self._session, None, "DELETE")

    def _call(self, path: str, body: dict[str, Any] | None, method: str = "POST") -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = Request(self._driver + path, data, method=method)
        with urlopen(request, timeout=_PATIENCE_S) as response:
            return json.loads(response.read())["value"]


@contextmanager
def chromium(folder: Path) -> Iterator[Browser]:
    """A headless Chromium; skips the test on a machine that has none."""
    driver = shutil.which("chromedriver")
    if driver is None:
        pytest.skip(Lack.BROWSER)
    process, port = _started(driver, folder / "chromedriver.log")
    try:
        browser = Browser(f"http://127.0.0.1:{port}", folder / "profile")
        try:
            yield browser
        finally:
            browser.close()
    finally:
        process.terminate()
        process.wait(_PATIENCE_S)


def _started(driver: str, log: Path) -> tuple[subprocess.Popen[bytes], int]:
    """A chromedriver and its port.

    It takes a port that is free for IPv6, then the same for IPv4, which somebody may have.
    """
    for _ in range(_ATTEMPTS):
        with log.open("wb") as out:
            process = subprocess.Popen([driver, "--port=0"], stdout=out, stderr=out)
        deadline = time.monotonic() + _PATIENCE_S
        while process.poll() is None and time.monotonic() < deadline:
            if said := re.search(r"started successfully on port (\d+)", log.read_text()):
                return process, int(said[1])
            time.sleep(0.05)
        process.kill()
        process.wait()
        if "Address already in use" not in log.read_text():
            break
    pytest.fail(f"chromedriver did not start: {log.read_text()}")
