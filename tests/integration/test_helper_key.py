"""Sites in secure aggregation: they sign, hold to a helper's key, and one has a policy."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from fluffle.base.key_file import private_key
from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.commands.app import app
from fluffle.helper.ledger import HelperLedger
from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp, UserError
from fluffle.schemas.secure_masks import signer_key
from fluffle.site import audit_log
from fluffle.site.setup.invitation import Invitation
from fluffle.worker.services.masker import Masker
from tests.cli import says
from tests.integration.processes import PATIENCE_S, Start, verified, wait_until
from tests.monitor.scraping import asked
from tests.node import Node
from tests.site.policies import write_policy
from tests.site.small_task import TASK

MINE, OTHER = "1" * 64, "2" * 64


def model(key: str | None) -> GlobalModel:
    """What an aggregator publishes: with updates masked for this helper, or bare."""
    asked = {"secure_aggregation": {}, "admission": {"norm_factor": 0}} if key else {}
    experiment = Experiment.model_validate(
        {
            "task": {"name": "means.py:Means", "clients": 0},
            "participation": {"residents": ["lab-1", "lab-2", "lab-3"], "identity": "none"},
            "aggregation": {"quorum": 3},
            "evaluation": {"every_updates": 0},
            **asked,
        }
    )
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    plan = Plan.of(experiment, "delta", helper_key=key)
    tensors = {"trainable/0": np.zeros(3, np.float32)}
    return GlobalModel(run=run, version=0, plan=plan, tensors=tensors)


def test_only_the_helper_that_was_pinned_is_masked_for() -> None:
    pinned = Masker(MINE)
    assert pinned.objection_to(model(MINE).plan) == ""
    assert f"has the key {OTHER}" in pinned.objection_to(model(OTHER).plan)
    assert "send updates without a mask" in pinned.objection_to(model(None).plan)
    # Who has pinned none takes part as ever
    assert Masker().objection_to(model(OTHER).plan) == Masker().objection_to(model(None).plan) == ""


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["--helper-key", MINE], "need --client-id, because only sites use them"),
        (
            ["--helper-key", "abc", "--client-id", "lab-1", "--task", "t.py:T"],
            "must have 64 hexadecimal digits",
        ),
    ],
)
def test_a_key_that_nobody_could_hold_to_is_refused(words: list[str], why: str) -> None:
    done = CliRunner().invoke(app, ["worker", "--broker", "amqp://a:b@127.0.0.1:9/", *words])
    assert isinstance(done.exception, UserError)
    assert why in str(done.exception)


@pytest.mark.rabbitmq
@pytest.mark.slow
def test_an_aggregator_that_puts_another_key_into_its_plan_gets_nothing(
    start: Start, server: Node, tmp_path: Path
) -> None:
    (tmp_path / "means.py").write_text(TASK)
    np.save(tmp_path / "rows.npy", np.arange(30.0).reshape(10, 3))
    with closing(RabbitMQBroker(server.url).aggregator()) as leader:
        assert leader.lead(PATIENCE_S)
        leader.consume(10)
        # Given an aggregator whose plan names a key of its own
        leader.publish_model(Envelope.of(model(OTHER)))
        # When a site comes that has pinned its helper's
        site = start(
            *("worker", "--broker", server.url, "--client-id", "lab-1", "--helper-key", MINE),
            *("--task", f"{tmp_path / 'means.py'}:Means", "--data", tmp_path),
        )
        # Then it says so in a line, and has sent nothing that could be opened
        assert site.wait() == 2, site.output
        assert f"the run's helper has the key {OTHER}" in site.output
        sent = []
        while (delivery := leader.receive(1.0)) is not None:
            sent.append(delivery.envelope.type)
        assert "client-update" not in sent


@pytest.mark.slow
def test_a_helper_answers_probes_before_its_broker_is_there(start: Start, tmp_path: Path) -> None:
    file, own = tmp_path / "run.toml", tmp_path / "helper"
    with closing(HelperLedger(own)) as ledger:
        table = f'[secure_aggregation]\nhelper_key = "{ledger.public}"\n'
    file.write_text(f"{table}[admission]\nnorm_factor = 0\n")
    # Given a helper whose broker does not answer
    helper = start(
        *("helper", file, "--broker", "amqp://a:b@127.0.0.1:9/", "--out", own),
        *("--metrics-port", 0, "--connect-timeout", PATIENCE_S),
    )
    wait_until(lambda: "metrics: http" in helper.output, helper)
    url = helper.output.split("metrics: ")[1].split()[0]
    # Then it lives, is not ready, and says which federation it is of
    assert asked(url.replace("metrics", "livez")) == (200, "ok\n")
    assert asked(url.replace("metrics", "readyz"))[0] == 503
    assert 'role="helper"' in asked(url)[1]
    helper.kill(15)
    assert helper.wait() == 0, helper.output


EXPERIMENT = """
[experiment]
name = "means"
versions = 3
[task]
name = "means.py:Means"
clients = 0
[participation]
residents = ["lab-1", "lab-2", "lab-3"]
identity = "none"
[aggregation]
quorum = 3
[evaluation]
every_updates = 0
[admission]
norm_factor = 0
[[update]]
kind = "clip"
norm = 1.0
[secure_aggregation]
"""


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_sites_that_sign_are_summed_and_one_of_them_has_a_policy(
    start: Start, server: Node, tmp_path: Path
) -> None:
    (tmp_path / "means.py").write_text(TASK)
    np.save(tmp_path / "rows.npy", np.arange(30.0).reshape(10, 3))
    own, out, file, folder = (tmp_path / name for name in ("helper", "out", "run.toml", "site"))
    with closing(HelperLedger(own)) as ledger:
        helper_key = ledger.public
    # Given a site that was invited and has a policy, and two that have none; all have a key
    Invitation("lab-1", server.url, "fluffle", "").write(tmp_path / "lab-1.json")
    says("site", "init", tmp_path / "lab-1.json", folder)
    settings = (folder / "site.toml").read_text()
    settings = settings.replace('task = ""', f'task = "{tmp_path / "means.py"}:Means"')
    (folder / "site.toml").write_text(settings.replace('data = ""', f'data = "{tmp_path}"'))
    write_policy(folder, f'[steps]\nclip_norm = 1.0\n[helper]\nkey = "{helper_key}"\n')
    shown = says("site", "check", folder)
    keys = {"lab-1": shown.split("with the key ")[1].split()[0]}
    for name in ("lab-2", "lab-3"):
        keys[name] = signer_key(private_key(tmp_path / name))
    signing = "".join(f'{name} = "{key}"\n' for name, key in keys.items())
    file.write_text(
        f'{EXPERIMENT}helper_key = "{helper_key}"\n[secure_aggregation.signing_keys]\n{signing}'
    )
    # When they take part, with a helper that knows them
    np.savez(tmp_path / "zero.npz", **{"trainable/mean": np.zeros(3, np.float32)})
    lead = start(
        *("aggregator", file, "--broker", server.url, "--out", out),
        *("--initial", tmp_path / "zero.npz"),
    )
    helper = start("helper", file, "--broker", server.url, "--out", own)
    sites = [
        start("site", "join", folder),
        *(
            start(
                *("worker", "--broker", server.url, "--client-id", name),
                *("--signing-key", tmp_path / name, "--helper-key", helper_key),
                *("--task", f"{tmp_path / 'means.py'}:Means", "--data", tmp_path),
            )
            for name in ("lab-2", "lab-3")
        ),
    ]
    # Then the run ends well
    assert lead.wait() == 0, (lead.output, helper.output, *(one.output for one in sites))
    for site in sites:
        assert site.wait() == 0, site.output
    helper.kill(15)
    assert helper.wait() == 0, helper.output
    verified(start, out)
    # And each of the nine updates was unmasked, and is in the log of who has one
    with closing(HelperLedger(own)) as ledger:
        assert len(ledger.unmasked()) == 9
    says("audit", "verify", folder / "audit.jsonl")
    sent = [entry for entry in audit_log.read(folder / "audit.jsonl") if entry["what"] == "sending"]
    assert len(sent) == 3
