"""A run that a person stops: it says so, and the line that it ends with goes on with it."""

import json
import shlex
import signal
from pathlib import Path

import pytest

from fluffle.broker.admin.private_server import Node
from tests.forked import fluffle
from tests.integration.processes import Start, verified, wait_for_version, wait_until

pytestmark = pytest.mark.slow


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_a_stopped_run_says_so_and_its_last_line_can_be_pasted(
    start: Start, resting: Path, tmp_path: Path
) -> None:
    # Given a run with a folder and a setting that a shell would take apart
    out = tmp_path / "my run"
    settings = ["training.optimizer = 'sgd'", "evaluation.every_updates=0"]
    options = [word for setting in settings for word in ("--set", setting)]
    arguments = ["run", resting, "--slots", "1", *options, "--json", "--out", out]
    one = start("--log-level", "info", *arguments)
    wait_for_version(out, 2, one)
    # When it is stopped
    one.kill(signal.SIGINT)
    assert one.wait() == 130, one.output
    lines = one.output.strip().splitlines()
    # Then the summary says so
    (summary,) = [json.loads(line) for line in lines if line.startswith("{")]
    assert summary["status"] == "stopped"
    # And the line as it stands resumes it, with one more option, until its end
    (last,) = [line for line in lines if "Stopped. To resume: " in line]
    words = shlex.split(last.split("To resume: ", 1)[1])
    assert words[-2:] == ["--out", str(out)]
    assert words.index("--log-level") < words.index("run") < words.index("--slots")
    less = ["--set", f"experiment.versions={summary['versions'] + 2}"]
    done = fluffle(*words[words.index("fluffle") + 1 :], *less)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["status"] == "finished"
    assert "resuming at version" in done.stderr
    verified(start, out)


@pytest.mark.nightly
@pytest.mark.rabbitmq
@pytest.mark.tensorflow
@pytest.mark.parametrize("command", ["aggregator", "run"])
def test_who_is_stopped_before_its_run_has_begun_was_stopped_and_no_more(
    start: Start, experiment: Path, rabbitmq: Node, federation: str, tmp_path: Path, command: str
) -> None:
    # Given a leader, and an aggregator that waits with a new folder
    where = ("--broker", rabbitmq.url, "--federation", federation)
    leader = start("aggregator", experiment, *where, "--out", tmp_path / "led")
    wait_until((tmp_path / "led").exists, leader)
    waiting = start(command, experiment, *where, "--json", "--out", tmp_path / "new")
    wait_until(lambda: "waits to take over" in waiting.output, leader, waiting)
    # When it is told to stop
    waiting.kill(signal.SIGTERM)
    # Then that is no mistake of anybody's
    assert waiting.wait() == 130, waiting.output
    assert "not a run folder" not in waiting.output
    (summary,) = [json.loads(x) for x in waiting.output.splitlines() if x.startswith("{")]
    assert (summary["status"], summary["versions"]) == ("stopped", 0)
