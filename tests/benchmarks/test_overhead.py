"""In each job of the benchmark overhead, Fluffle and the plain program have the same result."""

import re
import subprocess
import sys

import pytest

from tests.docs import ROOT

SCRIPT = ROOT / "benchmarks/overhead/measure.py"
JOBS = re.findall(r"^\| `(\w+)`", SCRIPT.with_name("README.md").read_text(), re.M)
QUICK = ["many_tensors", "csv_export", "status"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "jobs",
    [
        pytest.param(QUICK, marks=pytest.mark.slow, id="some"),
        pytest.param([], marks=[pytest.mark.nightly, pytest.mark.extras], id="all"),
    ],
)
def test_the_jobs_of_the_page_run_at_a_small_size(jobs):
    done = subprocess.run(
        [sys.executable, SCRIPT, "--scale", "0.01", *jobs], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    table = [line.strip("| ").split(" | ") for line in done.stdout.splitlines()[2:]]
    assert [name.strip("`") for name, *_ in table] == (jobs or JOBS)
    assert all(float(ours) >= 0 and float(plain) >= 0 for _, ours, plain, _ in table)
