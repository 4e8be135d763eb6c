"""The live page of the containers' runs: it is there, moves, and can do nothing else."""

import http.client
import json
import os
import subprocess
from contextlib import closing
from typing import Any

import pytest

pytestmark = [pytest.mark.compose, pytest.mark.slow]


def event(port: int, path: str = "/events") -> dict[str, Any]:
    """What the page is sent first."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path)
        line = connection.getresponse().readline()
    return dict(json.loads(line.removeprefix(b"data: ")))


def test_the_run_is_on_the_page_and_goes_on_there(stack):
    label = stack.folder.name
    seen = event(stack.page_port)
    assert label in {run["label"] for run in seen["runs"]}
    before = next(run["version"] for run in seen["runs"] if run["label"] == label)
    stack.wait_for(
        "the page to move",
        lambda: (
            next(r["version"] for r in event(stack.page_port)["runs"] if r["label"] == label)
            > before
        ),
    )


def test_only_the_owner_and_the_services_can_read_the_run(stack):
    def can_read(uid: int) -> bool:
        read = ["cat", f"{stack.folder.name}/experiment.toml"]
        user = {"user": uid, "group": stack.gid, "extra_groups": []} if os.getuid() == 0 else {}
        done = subprocess.run(read, cwd=stack.folder.parent, capture_output=True, **user)
        return done.returncode == 0

    assert stack.folder.stat().st_mode & 0o777 == 0o700
    assert can_read(stack.uid)
    assert os.getuid() != 0 or not can_read(stack.uid + 1)
    assert stack.name in {run["label"] for run in event(stack.page_port)["runs"]}
    assert "running" in stack.compose("run", "--rm", "tools", "show", f"runs/{stack.name}")


def test_the_page_sees_the_broker_and_who_works_there(stack):
    def shown() -> bool:
        seen = event(stack.page_port, "/events?run=federation%20fluffle")["run"]
        there = seen["broker"]["state"] == "there" and bool(seen["depths"])
        return there and bool(seen["live"]) and seen["live"]["workers"] >= 1

    stack.wait_for("the page to see the federation", shown)


def test_the_page_can_write_no_run(stack):
    (page,) = stack.containers("dashboard")
    told = "open('runs/mine', 'w')"
    done = subprocess.run(
        ["docker", "exec", page, "python", "-c", told], capture_output=True, text=True
    )
    assert done.returncode == 1, done.stdout
    assert "Read-only file system" in done.stderr
