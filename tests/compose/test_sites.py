"""The containers as a centre, with a site outside of them or in its own container."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

import fluffle
from tests.browser import chromium
from tests.cli import says
from tests.compose.stack import Stack, free_port
from tests.docs import example
from tests.integration.processes import wait_until
from tests.site.page_driver import Person
from tests.site.policies import turn_off_sandbox, write_policy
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


@contextmanager
def page_in_container(site: Path) -> Iterator[str]:
    """Starts the site, and its page with the manual's command. Yields the link."""

    def docker(*words: str) -> str:
        done = subprocess.run(["docker", *words], cwd=site, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    port = free_port()
    command = example("docs/sites.md", "--publish").replace("8090:8090", f"{port}:8090")
    _, compose, run, *words = command.split()
    try:
        docker("compose", "up", "--detach")
        page = docker(compose, run, "--detach", *words).strip()
        wait_until(lambda: "Ctrl-C" in docker("logs", page))
        yield re.findall(r"http\S+", docker("logs", page))[0].replace(":8090", f":{port}")
    finally:
        docker("compose", "down", "--timeout", "1", "--remove-orphans")


def test_a_person_approves_on_the_page_in_the_sites_container(tmp_path):
    # Given a centre with a study, and a site in its container
    centre, study, site = (tmp_path / name for name in ("centre", "study", "north"))
    write_certificates(centre, tmp_path / "offline")
    write_study(study, seed=0)
    (study / "experiment.toml").write_text(EXPERIMENT)
    stack = Stack(tmp_path, os.getuid(), os.getgid(), ["compose.centre.yaml"])
    stack.configure(STUDY=study, CENTRE_FOLDER=centre, CENTRE_PORT=free_port())
    try:
        stack.compose("build", "aggregator", "evaluator", "worker", timeout_s=900.0)
        stack.compose("up", "--detach", "aggregator", "evaluator")
        organiser = ("run", "--rm", "--no-deps", "organiser")
        broker = ("--broker", f"amqps://rabbitmq/%2F?server_name_indication={HOST}")
        stack.compose(*organiser, "site", "invite", "north", "passwords", *broker, "--ca=ca.pem")
        stack.compose(*organiser, "study", "propose", "/study/experiment.toml", "--purpose=Try it")
        says("site", "init", centre / "north.invitation.json", site, "--service", "compose")
        write_patients(tmp_path / "data", seed=1)
        image = yaml.safe_load(stack.compose("config"))["services"]["worker"]["image"]
        (site / ".env").write_text(f"DATA=../data\nIMAGE={image}\n")
        network = {"default": {"name": f"{stack.name}_default", "external": True}}
        (site / "compose.override.yaml").write_text(yaml.safe_dump({"networks": network}))

        with page_in_container(site) as link, chromium(tmp_path) as browser:
            ada = Person(browser)
            browser.open(link)
            # Then the page judges the container's sandbox, and takes the container's paths
            ada.sees("No study can run at this site yet")
            turn_off_sandbox(site)
            ada.sees("WITHOUT the sandbox")
            ada.sees("It waits for your decision")
            ada.enters(data="data")
            ada.decides("Approve", "Ada")
            wait_until(lambda: ada.reads_beside("data") == "there is no data at /site/data")
            ada.enters(data="/data")
            ada.decides("Approve", "Ada")
            ada.sees("approved by Ada")
            # And the site in the other container trains
            ada.clicks("Result")
            stack.wait_for("the result", lambda: "The model is /site/models" in ada.reads())
            assert "not connected" not in ada.reads()
    finally:
        stack.remove()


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
