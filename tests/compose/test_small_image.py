"""The small image, for who never trains: its size, and that it leads a run as the other does."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.compose.stack import ROOT

pytestmark = [
    pytest.mark.compose,
    pytest.mark.usefixtures("engine"),
    pytest.mark.timeout(900),
    pytest.mark.slow,
]

IMAGE = "fluffle-test:aggregator"
#: Upon Debian and Python.
UPON_BASE_MB = 110


def docker(*words: object) -> str:
    done = subprocess.run(["docker", *map(str, words)], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def image() -> str:
    docker("build", "--quiet", "--target", "aggregator", "--tag", IMAGE, ".")
    return IMAGE


def test_it_is_small_and_has_neither_tensorflow_nor_pip_nor_root(image: str) -> None:
    base = re.findall(r"^ARG PYTHON_IMAGE=(.*)$", (ROOT / "Dockerfile").read_text(), re.M)[0]
    size, of_base = (
        int(docker("image", "inspect", "--format", "{{.Size}}", name)) for name in (image, base)
    )
    assert size - of_base < UPON_BASE_MB * 10**6
    python = ["run", "--rm", "--entrypoint", "python", image, "-c"]
    looks = (
        "import importlib.util as u; print([n for n in ('tensorflow', 'pip') if u.find_spec(n)])"
    )
    assert docker(*python, looks).strip() == "[]"
    assert docker(*python, "import os; print(os.getuid())").strip() == "1000"


@pytest.mark.nightly
def test_it_leads_a_run_with_no_right_and_no_file_of_its_own_to_write(
    image: str, tmp_path: Path
) -> None:
    # Given a broker, and a run of one site that trains beside the container
    from fluffle.broker.admin.private_server import Node
    from tests.integration.fleet_project import EXPERIMENT, TASK
    from tests.integration.processes import Started

    (tmp_path / "means.py").write_text(TASK)
    experiment = EXPERIMENT.format(name="small", versions=4, concurrency=3)
    (tmp_path / "run.toml").write_text(experiment)
    (tmp_path / "runs").mkdir()
    (tmp_path / "runs").chmod(0o777)
    with Node() as node:
        worker = Started(
            ["worker", "--broker", node.url, "--task", f"{tmp_path / 'means.py'}:Means"],
            tmp_path / "worker.log",
        )
        # When the small image leads, on a root file system that it may not write to
        try:
            said = docker(
                *("run", "--rm", "--network", "host", "--read-only", "--tmpfs", "/tmp"),
                *("--cap-drop", "ALL", "--memory", "256m", "--env", f"FLUFFLE_BROKER={node.url}"),
                *("--volume", f"{tmp_path / 'runs'}:/runs"),
                *("--volume", f"{tmp_path / 'run.toml'}:/fluffle/run.toml:ro", image),
                *("aggregator", "run.toml", "--out", "/runs/one", "--json"),
            )
            assert worker.wait() == 0, worker.output
        finally:
            worker.kill()
    # Then it gets to its end
    summary = json.loads(said.strip().splitlines()[-1])
    assert (summary["status"], summary["versions"]) == ("finished", 4)
