"""Which tests ``make test-thorough`` and ``make test-extras`` run, and which skips CI refuses."""

from __future__ import annotations

import os
import re
from collections.abc import Generator
from pathlib import Path
from typing import TypeVar

import pytest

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


def has_longer_form(item: pytest.Item) -> bool:
    """Whether ``make test`` leaves this test out, or tries fewer cases in it."""
    marks = {mark.name for mark in item.iter_markers()}
    return bool({"thorough", "hypothesis"} & marks) or "thorough" in item.fixturenames


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--longer", action="store_true", help="only tests that have a longer form")
    parser.addoption("--extras", action="store_true", help=f"only files that need {EXTRAS}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.extras and collection_path.match("test_*.py"):
        return None if needs_extras(collection_path) else True
    return None


@pytest.hookimpl(trylast=True)  # after Hypothesis has marked its tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.longer:
        config.hook.pytest_deselected(items=[item for item in items if not has_longer_form(item)])
        items[:] = filter(has_longer_form, items)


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
