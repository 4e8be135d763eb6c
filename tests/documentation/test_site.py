"""`make docs` builds a site without a warning, and what it shows is in it."""

import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import urljoin

import pytest

from tests.docs import ROOT, TRANSLATED, pages, text_of

pytest.importorskip("mkdocs", reason="pip install 'fluffle[docs]'")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(folder)]
    built = subprocess.run(build, cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert built.returncode == 0, built.stderr
    return folder


@pytest.mark.nightly
def test_every_page_of_docs_is_in_the_site_and_in_its_navigation(site: Path) -> None:
    navigation = (site / "index.html").read_text()
    for page in [*pages(), *TRANSLATED]:
        if page.startswith("docs/"):
            place = page.removeprefix("docs/").removesuffix(".md") + ".html"
            assert (site / place).is_file()
            assert f'href="{place}"' in navigation or place == "index.html"


def test_the_reference_is_made_from_the_code(site: Path) -> None:
    assert 'id="aggregation.quorum"' in (site / "reference" / "experiment.html").read_text()
    assert 'id="fluffle-run"' in (site / "reference" / "commands.html").read_text()


def test_links_out_of_docs_lead_to_pages_that_show_the_file(site: Path) -> None:
    assert 'href="files/aggregator/selections/oort.py.html"' in (site / "simulate.html").read_text()
    shown = (site / "files" / "aggregator" / "selections" / "oort.py.html").read_text()
    assert "epsilon" in shown
    assert (site / "files" / "benchmarks" / "fedprox" / "index.html").is_file()


def test_drawings_are_handed_to_the_script_that_draws(site: Path) -> None:
    assert '<pre class="mermaid"><code>sequenceDiagram' in (site / "concepts.html").read_text()


def test_every_page_of_an_earlier_release_has_its_address(site: Path) -> None:
    earlier = text_of("tests/documentation/earlier_pages.txt").replace(".md", ".html").split()
    assert [page for page in earlier if not (site / page).is_file()] == []


def test_every_moved_address_leads_to_a_place_that_exists(site: Path) -> None:
    def exists(address: str) -> bool:
        page, _, anchor = address.partition("#")
        html = (site / page).read_text()
        return "<article" in html and (not anchor or f'id="{anchor}"' in html)

    table = text_of("scripts/redirects.txt").replace(".md", ".html")
    moves = re.findall(r"^([^#\s]+)(\S*) (\S+)$", table, re.M)
    assert moves
    for page, anchor, new in moves:
        (places,) = re.findall(r"const places = (.*);", (site / page).read_text())
        assert urljoin(page, json.loads(places)[anchor]) == new
        assert exists(new), new
        assert not exists(page + anchor), f"a redirect hides {page}{anchor}"
