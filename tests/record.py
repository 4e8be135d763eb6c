"""The outcomes and durations of tests, in the folder that ``FLUFFLE_RECORD`` names.

``python -m tests.record slowest`` prints the slowest files and tests. ``python -m tests.record
skips`` fails if a skipped test has run in no other stage of CI, unless ``skips.toml`` names it.
"""

import json
import os
import secrets
import sys
import tomllib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

VARIABLE = "FLUFFLE_RECORD"
ALLOWED = Path(__file__).with_name("skips.toml")
_SHOWN = 20


class Outcome(NamedTuple):
    #: A test's id, or a file that was skipped as a whole.
    test: str
    result: str
    #: Why it was skipped.
    reason: str
    seconds: float

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


def outcomes(folder: str) -> list[Outcome]:
    files = sorted(Path(folder).glob("*.json"))
    return [Outcome(*row) for file in files for row in json.loads(file.read_text())]


def pytest_configure(config: pytest.Config) -> None:
    folder = os.environ.get(VARIABLE)
    if folder and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Recorder(folder))


class _Recorder:
    """Writes the outcomes of one run of pytest."""

    def __init__(self, folder: str) -> None:
        self._file = Path(folder, f"{secrets.token_hex(8)}.json")
        self._outcomes: dict[str, Outcome] = {}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            self._outcomes[report.nodeid] = Outcome(report.nodeid, "skipped", _why(report), 0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        so_far = self._outcomes.get(report.nodeid, Outcome(report.nodeid, "begun", "", 0))
        if not report.passed or report.when == "call":
            so_far = so_far._replace(result=report.outcome, reason=_why(report))
        self._outcomes[report.nodeid] = so_far._replace(seconds=so_far.seconds + report.duration)

    def pytest_sessionfinish(self) -> None:
        self._file.write_text(json.dumps([*self._outcomes.values()]))


def _why(report: pytest.TestReport | pytest.CollectReport) -> str:
    return report.longrepr[2] if isinstance(report.longrepr, tuple) else ""


def never_ran(record: Iterable[Outcome]) -> dict[str, str]:
    """Returns the tests and files that were skipped and have not run since, with the reasons."""
    skipped = {}
    ran = set()
    for one in record:
        if one.result == "skipped":
            skipped[one.test] = one.reason.removeprefix("Skipped: ")
        else:
            ran |= {one.test, one.file}
    return {test: skipped[test] for test in sorted(skipped.keys() - ran)}


def skips(folder: str, allowed: Path = ALLOWED) -> int:
    """Print all skips. Returns 1 if the list lacks one of them."""
    reasons = tomllib.loads(allowed.read_text())
    unlisted = 0
    for test, said in never_ran(outcomes(folder)).items():
        if listed := [reason for start, reason in reasons.items() if test.startswith(start)]:
            print(f"skipped: {test}: {listed[0]}")
        else:
            print(f"SKIPPED, and not in {allowed.name}: {test}: {said}")
            unlisted += 1
    return 1 if unlisted else 0


def slowest(folder: str) -> None:
    """Print the files and the tests that took the most seconds, over all stages."""
    files, tests = Counter[str](), Counter[str]()
    for one in outcomes(folder):
        files[one.file] += one.seconds
        tests[one.test] += one.seconds
    for title, seconds in (("files", files), ("tests", tests)):
        if seconds:
            print(f"==== the slowest of {len(seconds)} {title}, which took {seconds.total():.0f} s")
        for name, taken in seconds.most_common(_SHOWN):
            print(f"{taken:5.0f} s  {name}")


if __name__ == "__main__":
    sys.exit({"skips": skips, "slowest": slowest}[sys.argv[1]](os.environ[VARIABLE]))
