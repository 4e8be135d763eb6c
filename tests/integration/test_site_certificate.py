"""A site that is added in the middle of a run, with a key that it made itself, on a real broker."""

import json
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import pytest

from fluffle.broker.admin.private_server import free_tcp_ports
from tests.broker.tls import Certificates
from tests.cli import says
from tests.integration.invited_experiment import EXPERIMENT
from tests.integration.processes import (
    Start,
    Started,
    verified,
    version,
    wait_for_version,
    wait_until,
)
from tests.node import Node
from tests.site.policies import write_policy
from tests.site.small_task import TASK

pytestmark = [pytest.mark.rabbitmq, pytest.mark.timeout(400), pytest.mark.nightly]


def settings(folder: Path, task: str, data: Path) -> None:
    text = (folder / "site.toml").read_text()
    text = text.replace('task = ""', f'task = "{task}"').replace('data = ""', f'data = "{data}"')
    (folder / "site.toml").write_text(text)
    write_policy(folder, "[traffic]\nupdates_an_hour = 100000\n")


def test_a_site_with_a_key_of_its_own_joins_a_run_that_goes_on(
    start: Start, tmp_path: Path
) -> None:
    # Given a broker that takes sites' certificates from an authority of the federation's own
    (tmp_path / "certificates").mkdir()
    certificates, authority = Certificates(tmp_path / "certificates"), tmp_path / "authority"
    says("site", "authority", authority)
    (port,) = free_tcp_ports(1)
    lines = {
        "listeners.ssl.default": f"127.0.0.1:{port}",
        "ssl_options.cacertfile": str(authority / "ca.pem"),
        "ssl_options.certfile": str(certificates.file("server.pem")),
        "ssl_options.keyfile": str(certificates.file("server.key")),
        "ssl_options.verify": "verify_peer",
        "ssl_options.fail_if_no_peer_cert": "false",
        "auth_mechanisms.1": "PLAIN",
        "auth_mechanisms.2": "EXTERNAL",
        "ssl_cert_login_from": "common_name",
    }
    # And a run of one site, which has a password
    file, out, passwords = (tmp_path / name for name in ("run.toml", "out", "passwords"))
    text = EXPERIMENT.replace("versions = 4", "versions = 100000").split("[[update]]")[0]
    file.write_text(text)
    task = f"{tmp_path / 'means.py'}:Means"
    (tmp_path / "means.py").write_text(TASK)
    np.save(tmp_path / "rows.npy", np.arange(30.0).reshape(10, 3))
    plugins = ["rabbitmq_auth_mechanism_ssl"]
    with Node(settings=lines, plugins=plugins, management=True) as node:
        who = urlsplit(node.url).netloc.rpartition("@")[0]
        api = ["--api", node.management_url.replace("://", f"://{who}@")]
        where = f"127.0.0.1:{node.tcp_port}/%2F"
        tls = ["--broker", f"amqps://localhost:{port}/%2F", "--ca", certificates.file("ca.pem")]
        says("broker", "users", passwords, "--no-pool", *api)
        says("site", "invite", "lab-1", passwords, *tls, "--out", tmp_path / "1.json", *api)
        says("site", "init", tmp_path / "1.json", tmp_path / "one")
        settings(tmp_path / "one", task, tmp_path)

        def lead() -> Started:
            return start(
                *("aggregator", file, "--broker", f"amqp://aggregator@{where}", "--out", out),
                *("--password-file", passwords / "aggregator"),
            )

        leader = lead()
        start(
            *("evaluator", "--broker", f"amqp://evaluator@{where}", "--name", "evaluator-1"),
            *("--password-file", passwords / "evaluator", "--stay"),
            *("--task", task, "--data", tmp_path),
        )
        first = start("site", "join", tmp_path / "one")
        wait_for_version(out, 3, leader, first)
        # When another is invited, makes a key, is signed and put on the list, and joins
        two, pem = tmp_path / "two", tmp_path / "lab-2.pem"
        says(*("site", "invite", "lab-2", "--certificate", *tls), "--out", tmp_path / "2", *api)
        says("site", "init", tmp_path / "2", two)
        settings(two, task, tmp_path)
        sign = ["--ca", authority / "ca.pem", "--ca-key", authority / "ca.key", "--out", pem]
        says("site", "sign", "lab-2", two / "lab-2.request.pem", *sign)
        says("site", "accept", two, pem)
        file.write_text(text.replace('["lab-1"]', '["lab-1", "lab-2"]'))
        leader.kill(15)
        assert leader.wait() == 130, leader.output
        leader = lead()
        wait_for_version(out, version(out) + 1, leader, first)  # by a plan that admits it
        second = start("site", "join", two)

        def counted(site: str) -> int:
            sites = json.loads(says("status", out, "--json"))["run"]["sites"]
            return next((one["counted"] for one in sites if one["name"] == site), 0)

        # Then its updates count, beside the other's
        wait_until(lambda: counted("lab-2") >= 3, leader, first, second)
        assert counted("lab-1") >= 3
        # When its key is changed while it runs
        says("site", "request", two)
        says("site", "sign", "lab-2", two / "lab-2.request.pem", *sign)
        says("site", "accept", two, pem)
        node.ctl("close_all_user_connections", "lab-2", "test")
        # Then it comes back with the new one
        before = counted("lab-2")
        wait_until(lambda: counted("lab-2") >= before + 3, leader, first, second)
        # When its user is removed it is out
        says("broker", "remove", "lab-2", *api)
        wait_until(lambda: "refused the user 'lab-2'" in second.output, leader, first, second)
        leader.kill(15)
        assert leader.wait() == 130, leader.output
    verified(start, out)
