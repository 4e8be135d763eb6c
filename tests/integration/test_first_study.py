"""Step 5 of the tutorial, typed into one shell. A private RabbitMQ takes the container's place."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.cli import says
from tests.docs import blocks
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.tensorflow, pytest.mark.nightly]

LISTS = "fluffle site studies north\n"
WAITS_AND_COPIES_THE_HASH = f"""
for site in north south; do
    until fluffle site studies $site | grep ' waiting '; do sleep 2; done
done
study=$({LISTS.strip()} | head -n 1 | cut -c 1-12)
"""


def typed_for(node: Node) -> str:
    script = "".join(code for _, code in blocks("docs/tutorial/5-sites.md"))
    script = re.sub(r"(?m)^docker .*", "", script.replace("\\\n", ""))
    login, _, host = urlsplit(node.url).netloc.rpartition("@")
    for shown, typed in {
        "organiser:invented": login,
        "localhost:15672": urlsplit(node.management_url).netloc,
        "localhost/": f"{host}/",
        LISTS: WAITS_AND_COPIES_THE_HASH,
        "HASH": "$study",
    }.items():
        assert shown in script
        script = script.replace(shown, typed)
    assert "localhost" not in script
    return script


@pytest.mark.timeout(1200)
def test_two_sites_approve_a_study_and_keep_its_model(tmp_path: Path) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    screen = tmp_path / "screen.txt"
    with Node(management=True) as node, screen.open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-e", "-c", typed_for(node)],
            cwd=tmp_path,
            env={**os.environ, "PATH": path},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            assert shell.wait(900) == 0, screen.read_text()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    for text in ("class MySite(Task):", "updates of the model", "95 % interval"):
        assert text in screen.read_text()
    project = tmp_path / "readmission"
    assert len(list(project.glob("*/models/*/model.keras"))) == 2
    run = json.loads(says("status", project / "runs/sites", "--json"))["run"]
    assert run["metrics"]["accuracy"] > 0.7
