"""Makes ``pytest -m`` faster: a file is not imported if the marks rule out all its tests.

Importing TensorFlow or PyTorch takes seconds, in each process of pytest.
"""

import re
from pathlib import Path

import pytest

_TERM = r"(not )?\w+"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    # A term in brackets rules nothing out here.
    wanted = re.sub(r"\([^()]*\)", "_", config.option.markexpr)
    if collection_path.match("test_*.py") and re.fullmatch(f"{_TERM}( and {_TERM})*", wanted):
        return _is_ruled_out(collection_path.read_text(), set(wanted.split(" and "))) or None
    return None


def _is_ruled_out(source: str, terms: set[str]) -> bool:
    if "extras" in terms and "mark.extras" not in source:
        return True
    of_file = re.search(r"^pytestmark = (.+?)(?=^\S|^$)", source, re.M | re.S)
    marks = re.findall(r"mark\.(\w+)", of_file[1]) if of_file else []
    return any(f"not {mark}" in terms for mark in marks)
