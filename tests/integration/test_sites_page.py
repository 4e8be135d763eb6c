"""The sites of experiments/sites.toml train a task without a study."""

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs import ROOT
from tests.integration.processes import Start
from tests.integration.site_patience import until
from tests.node import Node

COMMANDS = """
python experiments/make_sites.py sites
fluffle broker users passwords --site person-0 --site person-1 --site person-2 --site \
    person-3 --site person-4 | sh
fluffle aggregator experiments/sites.toml --broker amqp://aggregator@localhost/%2F \
    --password-file passwords/aggregator --out runs/sites
fluffle evaluator --broker amqp://evaluator@localhost/%2F --password-file \
    passwords/evaluator --name evaluator-1 --task experiments/wearables_site.py:WearablesSite \
    --data sites/evaluator
fluffle worker --broker amqp://person-0@localhost/%2F --password-file passwords/person-0 \
    --client-id person-0 --task experiments/wearables_site.py:WearablesSite --data \
    sites/person-0
""".splitlines()

pytestmark = [pytest.mark.rabbitmq, pytest.mark.tensorflow, pytest.mark.slow]


@pytest.mark.timeout(600)
@pytest.mark.nightly
def test_one_follows_the_page_from_the_data_to_the_check(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a person in a checkout, and a broker on this machine
    (tmp_path / "experiments").symlink_to(ROOT / "experiments")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{os.environ.get('PYTHONPATH', '')}")
    with Node(tmp_path / "node") as node:

        def words(containing: str) -> list[str]:
            (line,) = [one for one in COMMANDS if containing in one]
            line = line.replace("@localhost/", f"@127.0.0.1:{node.tcp_port}/")
            return shlex.split(line)[1:]

        # When they type the commands
        subprocess.run([sys.executable, *words("make_sites.py")], check=True)
        make_users(node, words("broker users"))
        lead = start(*words("fluffle aggregator"))
        evaluator = start(*words("fluffle evaluator"))
        site = start(*words("--client-id person-0"))
        until(lambda: site.output.count(": trained on ") > 2, lead, evaluator, site)
        for one in (site, evaluator, lead):
            one.kill(signal.SIGTERM)
            assert one.wait() == (130 if one is lead else 0), one.output
        check = start("verify", "runs/sites")
        assert check.wait() == 0, check.output
    # Then the site has measured both models
    assert "held-out examples: global model" in site.output


def make_users(node: Node, words: list[str]) -> None:
    """``fluffle broker users … | sh``, on the broker's machine."""
    assert words[-2:] == ["|", "sh"]
    command = [sys.executable, "-m", "fluffle", *words[:-2]]
    script = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    node.sh(script).check_returncode()


def test_the_task_of_the_example_is_short() -> None:
    code = (ROOT / "experiments" / "wearables_site.py").read_text()
    code = code.split('"""\n', 1)[1]
    assert len([line for line in code.splitlines() if line.strip()]) < 40
