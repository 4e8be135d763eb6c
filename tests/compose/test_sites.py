"""The containers as a centre, with a site that runs outside of them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

import fluffle
from tests.cli import says
from tests.compose.stack import Stack, free_port
from tests.docs import example
from tests.site.policies import write_policy
from tests.site.table_task import TASK, write_patients
from tests.site.training_process.harness import SANDBOX, lab, task_with

__all__ = ["lab"]
pytestmark = [
    pytest.mark.compose,
    pytest.mark.usefixtures("engine"),
    pytest.mark.timeout(1800),
    pytest.mark.nightly,
]

EXPERIMENT = """
[experiment]
name = "wards"
versions = 6
[task]
name = "ward.py:Ward"
clients = 0
[participation]
residents = ["north"]
[aggregation]
quorum = 1
[evaluation]
every_updates = 1
"""
HOST = "broker.example.org"


def write_certificates(centre: Path, offline: Path) -> None:
    """With the manual's commands. Only its owner can read the key."""
    offline.mkdir()
    commands = example("docs/security.md", "-keyout ca.key")
    subprocess.run(["sh", "-ec", commands], cwd=offline, check=True, capture_output=True)
    centre.mkdir()
    shutil.copy(offline / "ca.pem", centre)
    shutil.copy(offline / f"{HOST}.pem", centre / "broker.pem")
    shutil.copy(offline / f"{HOST}.key", centre / "broker.key")
    (centre / "broker.key").chmod(0o600)


def write_study(folder: Path, seed: int) -> None:
    """The task, with a table of patients beside it."""
    write_patients(folder, seed)
    (folder / "ward.py").write_text(TASK)


@contextmanager
def joined(site: Path) -> Iterator[None]:
    """The site runs meanwhile."""
    with subprocess.Popen([sys.executable, "-m", "fluffle", "site", "join", site, "--stay"]) as one:
        try:
            yield
        finally:
            one.kill()


def test_a_site_is_invited_and_after_a_restart_of_the_broker_trains_over_tls(tmp_path):
    # Given a centre with a certificate and a study
    centre = tmp_path / "centre"
    study = tmp_path / "study"
    site = tmp_path / "north"
    write_certificates(centre, tmp_path / "offline")
    write_study(study, seed=0)
    (study / "experiment.toml").write_text(EXPERIMENT)
    port = free_port()
    stack = Stack(tmp_path, os.getuid(), os.getgid(), ["compose.centre.yaml"])
    stack.configure(STUDY=study, CENTRE_FOLDER=centre, CENTRE_PORT=port)

    def organiser(*arguments: str) -> str:
        return stack.compose("run", "--rm", "--no-deps", "organiser", *arguments)

    try:
        stack.compose("build", "aggregator", timeout_s=900.0)
        stack.compose("up", "--detach")
        assert stack.containers("worker") == []

        # When a site is invited to a study, and the broker then loads its definitions again
        url = f"amqps://127.0.0.1:{port}/%2F?server_name_indication={HOST}"
        organiser("site", "invite", "north", "passwords", "--broker", url, "--ca", "ca.pem")
        organiser("study", "propose", "/study/experiment.toml", "--purpose", "Try it")
        stack.compose("restart", "rabbitmq")
        stack.wait_for("the broker", lambda: bool(stack.api("users/north")))
        says("site", "init", centre / "north.invitation.json", site)
        write_study(site, seed=1)
        settings = (site / "site.toml").read_text()
        (site / "site.toml").write_text(settings.replace('task = ""', 'task = "ward.py:Ward"'))
        write_policy(site, "[statistics]\n")

        # Then the site trains, and answers the organiser
        with joined(site):
            stack.wait_for("the proposal", lambda: "Try it" in says("site", "studies", site))
            assert "creatinine" in organiser("statistics", "/study/experiment.toml")
            stack.wait_for("the end", lambda: "is finished" in stack.compose("logs", "aggregator"))
            stack.wait_for("the site's connections", lambda: bool(uses_tls(stack, "north")))
            assert all(uses_tls(stack, "north"))
    finally:
        stack.remove()
    # And the model has learnt from it, as the centre's evaluator measures
    assert stack.query("SELECT DISTINCT client FROM updates WHERE version > 0") == [("north",)]
    assert fluffle.load(stack.folder).accuracy > 0.9


def test_a_container_has_the_sandbox_only_with_the_manuals_options(lab, tmp_path):
    lab.approve(task_with(), SANDBOX)
    stack = Stack(tmp_path, os.getuid(), os.getgid())
    stack.compose("build", "worker", timeout_s=900.0)
    image = yaml.safe_load(stack.compose("config"))["services"]["worker"]["image"]
    user = os.getuid() or 1000
    subprocess.run(["chown", "-R", str(user), lab.folder], check=True)

    def check(*options: str) -> subprocess.CompletedProcess[str]:
        limits = ["--network=none", "--read-only", "--tmpfs=/tmp", "--cap-drop=ALL"]
        volumes = [f"--volume={lab.folder}:/site", f"--volume={lab.data}:{lab.data}:ro"]
        docker = ["docker", "run", "--rm", f"--user={user}", *limits, *volumes, *options, image]
        words = ["site", "check", "/site", "--offline", "--study", lab.study]
        return subprocess.run([*docker, *words], capture_output=True, text=True)

    assert "security options" in check().stderr
    options = yaml.safe_load(example("docs/sandbox.md", "security_opt"))["security_opt"]
    allowed = check(*(f"--security-opt={one}" for one in options))
    assert "examples 10" in allowed.stdout, allowed.stderr


def uses_tls(stack: Stack, user: str) -> list[bool]:
    """For each of a user's connections."""
    return [one["ssl"] for one in stack.api("connections") if one["user"] == user]
