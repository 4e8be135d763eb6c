"""Chinese pages say what the English ones do: the same blocks, sections, tables, links, figures."""

import posixpath
import re

import pytest

from tests.docs import TRANSLATED, blocks, text_of, without_blocks

# A release needs the translations, but an edit of an English page does not.
pytestmark = pytest.mark.nightly

PAIRS = pytest.mark.parametrize(("chinese", "english"), list(TRANSLATED.items()))


@PAIRS
def test_both_have_the_same_blocks(chinese: str, english: str) -> None:
    assert blocks(english) == blocks(chinese)


@PAIRS
def test_both_have_sections_of_the_same_levels_and_tables_of_the_same_rows(
    chinese: str, english: str
) -> None:
    for what in (r"^#+", r"^\|(?: --- \|)+$", r"^(?:\||- )"):
        assert re.findall(what, without_blocks(english), re.M) == re.findall(
            what, without_blocks(chinese), re.M
        )


@PAIRS
def test_both_link_to_the_same_places_in_the_same_order(chinese: str, english: str) -> None:
    (first, *rest), there = links(chinese), links(english)
    assert first == english, "it begins with the way to the English page"
    assert rest == [link for link in there if link != english]


def test_the_english_readme_and_quick_start_lead_to_the_chinese() -> None:
    for page, link in (("README.md", "README.zh-CN.md"), ("docs/index.md", "zh/index.md")):
        assert f"[简体中文]({link})" in text_of(page)


def links(page: str) -> list[str]:
    """Where it leads, from the root; to the English page where it leads to a Chinese one."""
    found = []
    for link in re.findall(r"\]\(([^)\s]+)\)", text_of(page)):
        if ":" not in link and not link.startswith("#"):
            path = link.partition("#")[0]
            link = posixpath.normpath(posixpath.join(posixpath.dirname(page), path))
        elif link.startswith("#"):
            continue  # its own sections, whose names are translated
        found.append(TRANSLATED.get(link, link))
    return found


@PAIRS
def test_both_name_the_same_commands_files_and_figures(chinese: str, english: str) -> None:
    for said in (code, figures):
        assert said(english) == said(chinese)


def code(page: str) -> list[str]:
    found = re.findall(r"`([^`]+)`", without_blocks(page))
    return sorted({" ".join(each.split()) for each in found})


def figures(page: str) -> list[str]:
    """Numbers in tables, row by row: they are what changes."""
    rows = [row for row in without_blocks(page).splitlines() if row.startswith("|")]
    return [" ".join(sorted(re.findall(r"\d[\d.,]*\d|\d", row))) for row in rows]
