"""Relative links and anchors of README, docs/ and benchmarks/ lead somewhere."""

import posixpath
import re

import pytest

from tests.docs import MADE, ROOT, TRANSLATED, pages, text_of, without_blocks
from tests.marks import nightly_case

_LINK = re.compile(r"\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ (.*?)(?: \{ #(.+?) \})?$", re.M)
_MARKED = re.compile(r"\{ #(\S+?) \}")
BENCHMARKS = sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("benchmarks/**/*.md"))


def anchors(page: str) -> set[str]:
    """As GitHub and the site make them of headings, and those that a made page names itself."""
    text = without_blocks(page)
    slugs = [
        re.sub(r"[^\w\- ]", "", h.lower()).replace(" ", "-") for h, _ in _HEADING.findall(text)
    ]
    return {*slugs, *_MARKED.findall(text)}


@pytest.mark.slow
@pytest.mark.parametrize("page", [*pages(), *map(nightly_case, TRANSLATED), *MADE, *BENCHMARKS])
def test_every_relative_link_and_anchor_resolves(page: str) -> None:
    for link in _LINK.findall(without_blocks(page)):
        if re.match(r"\w+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = posixpath.normpath(posixpath.join(posixpath.dirname(page), path)) if path else page
        assert target in MADE or (ROOT / target).exists(), f"{page} links to {target}"
        if anchor:
            assert anchor in anchors(target), f"{page} links to #{anchor}, which {target} lacks"


def test_a_page_on_paper_never_links_to_one_that_only_the_site_has() -> None:
    for page in [*pages(), *TRANSLATED]:
        for link in _LINK.findall(without_blocks(page)):
            target = posixpath.normpath(posixpath.join(posixpath.dirname(page), link.split("#")[0]))
            assert target not in MADE, f"{page} links to {target}, which git does not have"


def test_readme_leads_to_the_index_and_the_index_to_every_page() -> None:
    assert "](docs/index.md)" in text_of("README.md")
    names = [page.removeprefix("docs/") for page in pages()[1:] if page != "docs/index.md"]
    missing = [name for name in names if f"]({name})" not in text_of("docs/index.md")]
    assert not missing, f"docs/index.md lacks {missing}"
