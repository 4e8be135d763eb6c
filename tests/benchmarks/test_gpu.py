"""The scripts of the benchmark gpu run, at a small size."""

import subprocess
import sys

import pytest

from tests.docs import ROOT

SCRIPTS = ROOT / "benchmarks/gpu"


def table_of(script, *words):
    done = subprocess.run(
        [sys.executable, SCRIPTS / script, *words], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return [line.strip("| ").split(" | ") for line in done.stdout.splitlines()[2:]]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "programs",
    [
        pytest.param(["tensorflow", "jax"], marks=pytest.mark.tensorflow, id="keras"),
        pytest.param(["torch", "loop"], marks=pytest.mark.extras, id="torch"),
    ],
)
def test_each_program_of_the_race_learns(programs):
    sizes = "--workloads", "small", "--kinds", "default", "--rounds", "4"
    table = table_of("race.py", *sizes, "--programs", *programs)
    assert [row[2] for row in table] == programs
    assert all(int(row[5].rstrip("%")) > 50 for row in table)


@pytest.mark.nightly
@pytest.mark.parametrize("script", ["host.py", "free_gpu.py"])
def test_the_host_is_measured(script):
    ((model, *rates),) = table_of(script, "0.01")
    assert model == "0.01 MB"
    assert min(map(int, rates)) > 0
