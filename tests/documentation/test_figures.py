"""The figures in README are those on the pages of the benchmarks."""

from __future__ import annotations

import re

import pytest

from tests.docs import ROOT, text_of

READMES = pytest.mark.parametrize("readme", ["README.md", "README.zh-CN.md"])
BENCHMARKS = sorted(path.parent.name for path in (ROOT / "benchmarks").glob("*/README.md"))


def numbers(text: str) -> list[float]:
    return [float(number.replace(",", "")) for number in re.findall(r"\d[\d,]*(?:\.\d+)?", text)]


def rows(page: str) -> list[list[str]]:
    """The cells of each row in the tables of a page."""
    lines = [line for line in text_of(page).splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def measured(benchmark: str, *first_cells: str) -> float:
    """The figure at the end of the first row that begins with these cells."""
    for row in rows(f"benchmarks/{benchmark}/README.md"):
        if tuple(row[: len(first_cells)]) == first_cells:
            (figure,) = numbers(row[-1])
            return figure
    pytest.fail(f"benchmarks/{benchmark}/README.md has no row {first_cells}")


def claims(readme: str) -> dict[str, list[float]]:
    """The figures in README's table, by the benchmark to which their row links."""
    (table,) = [part for part in text_of(readme).split("\n\n") if "(docs/measured.md)" in part]
    figures = {}
    for row in table.splitlines()[2:]:
        (benchmark,) = re.findall(r"\(benchmarks/(\w+)/README\.md\)", row)
        figures[benchmark] = numbers(row.strip("|").split("|")[-1])
    return figures


@READMES
def test_the_table_has_the_figures_of_the_benchmarks(readme: str) -> None:
    fedbuff = "FedBuff, K = 10"
    against_rounds = [measured("fedbuff", clients, fedbuff) for clients in ("10", "200")]
    table = rows("benchmarks/fedbuff/README.md")
    times = {(row[0], row[1]): numbers(row[3])[0] for row in table if row[0].isdecimal()}
    against_over_selection = [
        round(times[clients, "sync FedAvg, 1.3 over-selection"] / times[clients, fedbuff], 1)
        for clients in ("10", "200")
    ]
    mlp, cnn, *_ = (row[-1] for row in rows("benchmarks/trainer/README.md") if row[0] == "trainer")
    at_45_mb = {row[0]: row[2] for row in rows("benchmarks/deployment/README.md")}
    programs = ("Fluffle on RabbitMQ", "NVFlare 2.9.0", "Flower, gRPC server 1.42.0")
    steady = {row[0]: row[1] for row in reversed(rows("benchmarks/links/README.md"))}
    on_links = ("Fluffle, default", "Fluffle, default, 8 bits", "NVFlare, AdaQuant")
    assert claims(readme) == {
        "links": [numbers(steady[program])[0] for program in on_links],
        "deployment": [numbers(at_45_mb[program])[0] for program in programs],
        "fedbuff": against_rounds + against_over_selection,
        "trainer": numbers(cnn) + numbers(mlp),
        "simulation": [measured("simulation", "10,000", "1,000")],
    }


@READMES
def test_the_picture_and_its_caption_have_the_minutes_of_the_benchmark(readme: str) -> None:
    methods = ("asynchronous, Fluffle's default", "synchronous rounds of 30, FedAvg")
    minutes = [str(round(measured("stragglers", method))) for method in methods]
    (caption,) = [line for line in text_of(readme).splitlines() if "benchmarks/stragglers" in line]
    assert re.findall(r"(\d+) (?:minutes|分钟)", caption) == minutes
    assert re.findall(r">(\d+) min<", text_of("docs/images/async-vs-sync.svg")) == minutes


def test_make_bench_runs_what_the_manual_says_and_repeats_the_figures_of_the_readme() -> None:
    (in_makefile,) = re.findall(r"^BENCHMARKS \?= (.*)$", text_of("Makefile"), re.M)
    (in_manual,) = re.findall(r"`make bench` runs (.*?)\.", text_of("docs/measured.md"))
    assert re.split(", | and ", in_manual) == in_makefile.split()
    assert {"stragglers", *claims("README.md")} <= {*in_makefile.split(), "links"}  # needs root
    for benchmark in in_makefile.split():
        assert (ROOT / "benchmarks" / benchmark / "measure.py").is_file()


@pytest.mark.parametrize("benchmark", BENCHMARKS)
def test_the_manual_leads_to_the_benchmark_and_its_commands_exist(benchmark: str) -> None:
    page = f"benchmarks/{benchmark}/README.md"
    assert f"(../{page})" in text_of("docs/measured.md")
    scripts = re.findall(r"benchmarks/[\w/-]+\.(?:py|sh)", text_of(page))
    assert scripts or "make bench-" in text_of(page)
    assert [script for script in scripts if not (ROOT / script).is_file()] == []
