"""Starts the sites of a study in the current folder, on a private RabbitMQ."""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from fluffle.broker.admin.private_server import Node

FLUFFLE = (sys.executable, "-m", "fluffle")


def enter_new_folder(description: str) -> None:
    """Make the folder that the command line names, and work in it."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("out", type=Path, help="a new folder")
    out = parser.parse_args().out
    out.mkdir(parents=True)
    os.chdir(out)


def call(*words: str) -> str:
    with Path("commands.log").open("a") as log:
        return subprocess.check_output([*FLUFFLE, *words], stderr=log, text=True)


@contextmanager
def running(name: str, *words: str) -> Iterator[int]:
    with Path(f"{name}.log").open("a") as log:
        process = subprocess.Popen([*FLUFFLE, *words], stdout=log, stderr=log)
    try:
        yield process.pid
    finally:
        process.kill()
        process.wait()


def wait_for(pattern: str, count: int) -> None:
    deadline = time.monotonic() + 900
    while len([*Path().glob(pattern)]) < count:
        if time.monotonic() > deadline:
            sys.exit(f"There are no files {pattern}. See the logs in {Path.cwd()}.")
        time.sleep(0.05)


def approved(
    stack: ExitStack,
    project: Path,
    proposal: list[str],
    data: dict[str, list[str]],
    launchers: dict[str, str] | None = None,
) -> tuple[tuple[str, ...], dict[str, int]]:
    """Returns the organiser's options and each site's pid. data: the options of each approval."""
    node = Node(Path("node"), management=True)
    node.start()
    stack.callback(node.kill)
    host = node.url.partition("@")[2]
    api = ["--api", node.management_url.replace("//", "//fluffle@")]
    api += ["--api-password-file", "node/password"]
    call("broker", "users", "passwords", "--no-pool", *api)
    evaluator, organiser = (
        ("--broker", f"amqp://{user}@{host}", "--password-file", f"passwords/{user}")
        for user in ("evaluator", "aggregator")
    )
    os.environ["FLUFFLE_TASK"] = str(project)
    stack.enter_context(
        running("first", "evaluator", *evaluator, "--name", "evaluator-1", "--stay")
    )
    study = call("study", "propose", *proposal, *organiser)
    print(study)
    pids = {}
    for site in data:
        policy = ("--policy", str(project / "policy.toml"))
        call("site", "invite", site, "passwords", "--broker", f"amqp://{host}", *policy, *api)
        call("site", "init", f"{site}.invitation.json", site)
        if launcher := (launchers or {}).get(site):
            with Path(site, "site.toml").open("a") as settings:
                settings.write(f"launcher = {json.dumps(launcher)}\n")
        pids[site] = stack.enter_context(running(site, "site", "join", site, "--stay"))
    wait_for("*/studies/*/study.json", len(data))
    for site, options in data.items():
        call("site", "approve", site, study.split()[-1], *options)
    return organiser, pids
