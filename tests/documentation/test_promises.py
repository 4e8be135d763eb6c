"""Every promise of the manual has a test that runs in every run of CI: see tests/promises.toml."""

import re
import tomllib

import pytest

from tests.docs import ROOT, text_of
from tests.documentation.declared_marks import NOT_ALWAYS, marks_of

PROMISES = tomllib.loads((ROOT / "tests/promises.toml").read_text())


@pytest.mark.parametrize(
    ("page", "heading"),
    [("docs/concepts.md", "Promises"), ("docs/security.md", "What Fluffle guarantees")],
)
def test_every_listed_promise_has_an_entry(page: str, heading: str) -> None:
    section = text_of(page).partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    items = re.split(r"^(?:\d+\.|-) ", section, flags=re.M)[1:]
    assert items
    assert [item for item in items if not any(words in item for words in PROMISES[page])] == []


@pytest.mark.parametrize("page", PROMISES)
def test_the_words_are_on_the_page(page: str) -> None:
    text = " ".join(text_of(page).split())
    assert [words for words in PROMISES[page] if words not in text] == []


@pytest.mark.parametrize("page", PROMISES)
def test_the_tests_exist_and_always_run(page: str) -> None:
    for words, tests in PROMISES[page].items():
        assert tests, words
        assert [test for test in tests if marks_of(test) & NOT_ALWAYS] == []
