"""A site from its invitation to the end of a run, under its policy, on a real broker."""

import json
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import pytest

from fluffle.site import audit_log
from fluffle.site.service.personal_states import SiteStates
from fluffle.worker.services.client_state_store import ClientStates
from tests.cli import says
from tests.integration.invited_experiment import EXPERIMENT
from tests.integration.processes import Start, verified
from tests.node import Node
from tests.site.policies import write_policy
from tests.site.small_task import TASK

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(400)]

#: The task, with a state that counts the site's trainings.
COUNTING = TASK.replace(", None\n", ', {"turns": (state or {"turns": 0})["turns"] + 1}\n')


def test_a_site_joins_by_its_invitation_and_its_log_has_what_left(
    start: Start, server: Node, tmp_path: Path
) -> None:
    # Given a broker, its users, and a task with data
    file, out, passwords = (tmp_path / name for name in ("run.toml", "out", "passwords"))
    file.write_text(EXPERIMENT)
    (tmp_path / "means.py").write_text(COUNTING)
    np.save(tmp_path / "rows.npy", np.arange(30.0).reshape(10, 3))
    who = urlsplit(server.url).netloc.rpartition("@")[0]
    api = ["--api", server.management_url.replace("://", f"://{who}@")]
    where = f"127.0.0.1:{server.tcp_port}/%2F"
    says("broker", "users", passwords, "--no-pool", *api)
    # When a site is invited and makes its folder, with a policy of its own
    invitation, folder = tmp_path / "lab-1.json", tmp_path / "site"
    says(
        *("site", "invite", "lab-1", passwords, "--broker", f"amqp://{where}"),
        *("--out", invitation, *api),
    )
    says("site", "init", invitation, folder)
    settings = (folder / "site.toml").read_text()
    settings = settings.replace('task = ""', f'task = "{tmp_path / "means.py"}:Means"')
    settings = settings.replace('data = ""', f'data = "{tmp_path}"')
    (folder / "site.toml").write_text(settings)
    write_policy(
        folder,
        "[steps]\nclip_norm = 1.0\n[traffic]\nupdates_an_hour = 1000\nbytes_a_second = 100000000\n",
    )
    # And joins
    lead = start(
        *("aggregator", file, "--broker", f"amqp://aggregator@{where}", "--out", out),
        *("--password-file", passwords / "aggregator"),
    )
    evaluator = start(
        *("evaluator", "--broker", f"amqp://evaluator@{where}", "--name", "evaluator-1"),
        *("--password-file", passwords / "evaluator"),
        *("--task", f"{tmp_path / 'means.py'}:Means", "--data", tmp_path),
    )
    site = start("site", "join", folder)
    # Then the run ends well with it
    assert lead.wait() == 0, (lead.output, site.output)
    assert site.wait() == 0, site.output
    assert evaluator.wait() == 0, evaluator.output
    verified(start, out)
    # And what the ledger has of it is what its log says has left
    shown = json.loads(says("status", out, "--json"))["run"]
    (one,) = shown["sites"]
    sent = [e for e in audit_log.read(folder / "audit.jsonl") if e["what"] == "sending"]
    assert one["counted"] == 4
    assert len(sent) >= 4
    assert not [e for e in audit_log.read(folder / "audit.jsonl") if e["what"] == "withheld"]
    says("audit", "verify", folder / "audit.jsonl")
    # And after a restart, the site would find the state of its last training in its folder
    kept = SiteStates(ClientStates(folder / "clients"), shown["run_id"], "lab-1").load((5, 0))
    assert [int(turns) for turns in (kept or {}).values()] == [4]
