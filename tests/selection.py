"""Which tests each of the commands ``make test…`` runs, and which skips CI refuses."""

from __future__ import annotations

import os
import re
from collections.abc import Generator
from pathlib import Path
from typing import TypeVar

import pytest

from tests.quick import SLOW, has_sample, is_quick

#: The packages that only ``make test-extras`` installs.
EXTRAS = "atheris|datasets|flwr|mlflow|peft|sklearn|tensorboard|torch|transformers|wandb"
#: The words with which a skip's reason names a package or a program that CI installs.
_INSTALLED_IN_CI = re.compile(
    rf"\b({EXTRAS}|flower|pytorch|scikit-learn|the extra|helm|kubectl|promtool)\b", re.I
)

Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


def needs_extras(file: Path) -> bool:
    """Whether a file of tests looks for one of ``EXTRAS``, as in ``importorskip("torch")``."""
    return bool(re.search(rf'(importorskip|find_spec)\(\s*"({EXTRAS})[".]', file.read_text()))


def _is_slow(file: Path) -> bool:
    """Whether all tests of a file have one of the marks ``SLOW``."""
    marks = re.search(r"^pytestmark = (.+?)(?=^\S|^$)", file.read_text(), re.M | re.S)
    return bool(marks and re.search(rf"mark\.({'|'.join(SLOW)})\b", marks[1]))


def _is_chosen(item: pytest.Item) -> bool:
    option = item.config.option
    marks = {mark.name for mark in item.iter_markers()}
    quick = is_quick(item.nodeid, marks)
    if option.longer:
        return not quick or "hypothesis" in marks or "thorough" in item.fixturenames
    if option.fast:
        return marks.isdisjoint(SLOW)
    return quick or not option.quick


def pytest_addoption(parser: pytest.Parser) -> None:
    for name, tests in {
        "--quick": "the tests that tests/quick.py chooses",
        "--longer": "the tests that --quick leaves out or shortens",
        "--fast": f"tests without the marks {', '.join(SLOW)}",
        "--extras": f"files that need {EXTRAS}",
    }.items():
        parser.addoption(name, action="store_true", help=f"only {tests}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file in which no test would run: importing TensorFlow takes seconds."""
    option = config.option
    if not collection_path.match("test_*.py"):
        return None
    if option.extras and not needs_extras(collection_path):
        return True
    if option.quick and has_sample(collection_path.relative_to(config.rootpath).as_posix()):
        return None
    return True if (option.quick or option.fast) and _is_slow(collection_path) else None


@pytest.hookimpl(trylast=True)  # after Hypothesis has marked its tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not _is_chosen(item)])
    items[:] = filter(_is_chosen, items)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _refuse_skip((yield), collector)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _refuse_skip((yield), item)


def _refuse_skip(report: Report, node: pytest.Item | pytest.Collector) -> Report:
    """With ``FLUFFLE_NO_SKIPS=1``, a test fails if it misses something that CI installs."""
    if not os.environ.get("FLUFFLE_NO_SKIPS") or not isinstance(report.longrepr, tuple):
        return report
    _, _, reason = report.longrepr
    runs_later = not node.config.option.extras and needs_extras(node.path)
    if _INSTALLED_IN_CI.search(reason) and not runs_later:
        report.outcome = "failed"
        report.longrepr = f"FLUFFLE_NO_SKIPS is set, so this test must run. {reason}"
    return report
