"""The figures in README are those on the pages of the benchmarks."""

import json
import re
from statistics import mean

import pytest

from tests.docs import ROOT, text_of
from tests.marks import nightly_case

READMES = pytest.mark.parametrize("readme", ["README.md", nightly_case("README.zh-CN.md")])
BENCHMARKS = sorted(path.parent.name for path in (ROOT / "benchmarks").glob("*/README.md"))


def numbers(text: str) -> list[float]:
    return [float(number.replace(",", "")) for number in re.findall(r"\d[\d,]*(?:\.\d+)?", text)]


def rows(page: str) -> list[list[str]]:
    """The cells of each row in the tables of a page."""
    lines = [line for line in text_of(page).splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def measured(benchmark: str, *first_cells: str) -> list[float]:
    """The median and range at the end of the first row that begins with these cells."""
    for row in rows(f"benchmarks/{benchmark}/README.md"):
        if tuple(row[: len(first_cells)]) == first_cells:
            return numbers(row[-1])
    pytest.fail(f"benchmarks/{benchmark}/README.md has no row {first_cells}")


@pytest.mark.parametrize("concurrency", [10, 200])
def test_the_page_of_fedbuff_shows_its_stored_runs(concurrency: int) -> None:
    runs = json.loads(text_of("benchmarks/fedbuff/results.json"))
    runs = [run for run in runs if run["concurrency"] == concurrency]
    for method in ("FedBuff, K = 10", "sync FedAvg", "sync FedAvg, 1.3 over-selection"):
        times = [run["time"] for run in runs if run["name"] == method]
        table = rows("benchmarks/fedbuff/README.md")
        (on_page,) = [row[3] for row in table if row[:2] == [str(concurrency), method]]
        assert numbers(on_page)[0] == round(mean(times), 1)


@READMES
def test_the_picture_and_its_caption_have_the_minutes_of_the_benchmark(readme: str) -> None:
    methods = (
        "asynchronous, Fluffle's default",
        "tuned rounds of 30: over-selection 1.3, Nesterov's momentum 0.95",
        "synchronous rounds of 30, FedAvg",
    )
    minutes = [measured("stragglers", method) for method in methods]
    (caption,) = [line for line in text_of(readme).splitlines() if "benchmarks/stragglers" in line]
    said = re.findall(r"[\d.]+ (?:minutes|分钟)\D+[\d.]+\D+[\d.]+", caption)
    assert [numbers(one) for one in said] == minutes
    drawn = re.findall(r": ([\d.]+) min<", text_of("docs/images/async-vs-sync.svg"))
    assert [float(one) for one in drawn] == [middle for middle, _, _ in minutes]


def test_make_bench_runs_what_the_manual_says_and_repeats_the_figures_of_the_readme() -> None:
    (in_makefile,) = re.findall(r"^BENCHMARKS \?= (.*)$", text_of("Makefile"), re.M)
    (in_manual,) = re.findall(r"`make bench` runs (.*?)\.", text_of("docs/measured.md"))
    assert re.split(", | and ", in_manual) == in_makefile.split()
    assert "stragglers" in in_makefile.split()
    for benchmark in in_makefile.split():
        assert (ROOT / "benchmarks" / benchmark / "measure.py").is_file()


@pytest.mark.parametrize("benchmark", BENCHMARKS)
def test_the_manual_leads_to_the_benchmark_and_its_commands_exist(benchmark: str) -> None:
    page = f"benchmarks/{benchmark}/README.md"
    assert f"(../{page})" in text_of("docs/measured.md")
    scripts = re.findall(r"benchmarks/[\w/-]+\.(?:py|sh)", text_of(page))
    assert scripts or "make bench-" in text_of(page)
    assert [script for script in scripts if not (ROOT / script).is_file()] == []
