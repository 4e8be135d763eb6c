"""A plugin for pytest that shows whether a change of the coordinator's code has changed an effect.

For each test, it writes the number and a digest of all calls of a coordinator, with their results.
Run this before and after the change, each time into a new file, and compare the sorted lines::

    PYTHONHASHSEED=0 python -m pytest -p tests.aggregator.effect_digests --digests FILE \\
        tests/aggregator/coordinator

Only a test that depends on no real clock and no random name gives the same line twice.
"""

import hashlib
import re
from functools import wraps

import pytest

from fluffle.aggregator.coordinator.coordinator import Coordinator

EVENTS = ("on_", "hold_", "start", "pause", "resume", "news_for_workers", "expect_workers")
#: What differs between two runs of the same code, besides the id of a run.
RANDOM = re.compile(r"0x[0-9a-f]+|run_started=\d+")


def pytest_addoption(parser):
    parser.addoption("--digests", required=True, help="the file that gets a line for each test")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    digest, calls = hashlib.sha256(), 0

    def recording(method):
        @wraps(method)
        def recorded(coordinator, *arguments, **named):
            nonlocal calls
            calls += 1
            result = method(coordinator, *arguments, **named)
            told = RANDOM.sub("", repr((method.__name__, result)))
            digest.update(told.replace(coordinator.run.run_id, "").encode())
            return result

        return recorded

    with pytest.MonkeyPatch.context() as patch:
        for name, method in [*vars(Coordinator).items()]:
            if name.startswith(EVENTS):
                patch.setattr(Coordinator, name, recording(method))
        try:
            return (yield)
        finally:
            if calls:
                with open(item.config.getoption("digests"), "a") as file:
                    print(item.nodeid, calls, digest.hexdigest(), sep="\t", file=file)
