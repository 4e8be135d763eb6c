"""The ServerApp decides everything, and Fluffle's grid delivers its messages."""

import sys
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

pytest.importorskip("flwr")

import fluffle as fl
from fluffle.commands.app import app
from fluffle.schemas import UserError
from tests.flower.apps import RATE_FOLLOWS_THE_LOSS, write_one_number
from tests.flower.commands import flower, keys

pytestmark = pytest.mark.extras

CLOCKS = pytest.mark.parametrize("clock", ["virtual", "real"])


def model_of(summary: dict[str, str]) -> float:
    run = fl.load(summary["folder"])
    assert run.verify()
    return run.weights()["trainable/0"].item()


def test_the_rate_follows_the_loss(folder: Path) -> None:
    _, summary = flower(write_one_number(folder, RATE_FOLLOWS_THE_LOSS))
    # The first round overshoots from 0 to 7.5. Five rounds with a quarter of the rate follow
    assert model_of(summary) == pytest.approx(3 + 4.5 * 0.375**5)
    assert summary["loss"] == pytest.approx(4.5 * 0.375**5)


def test_a_strategy_leaves_out_a_client_and_changes_the_model(folder: Path) -> None:
    own = """
@server.main()
def main(grid, context):
    class Own(FedAvg):
        def configure_train(self, number, arrays, config, grid):
            half = ArrayRecord([arrays["0"].numpy() / 2])
            sent = super().configure_train(number, half, config, grid)
            return [one for one in sent if one.metadata.dst_node_id != max(grid.get_node_ids())]

        def aggregate_train(self, number, replies):
            arrays, metrics = super().aggregate_train(number, replies)
            return ArrayRecord([arrays["0"].numpy() + 1]), metrics

    result = start(Own(), grid, 2)
    show([number_in(result), sum(result.evaluate_metrics_clientapp[2]["confusion"])])
"""
    found, summary = flower(write_one_number(folder, own))
    first = 14 / 6 / 2 + 1
    assert found == pytest.approx([first / 4 + first, 4950])
    # The run folder has what the outermost method has returned
    assert model_of(summary) == found[0]
    assert (summary["versions"], summary["updates_counted"]) == (2, 6)
    assert summary["metrics"] == {"clients_loss": 1, "loss": 1}


def test_the_apps_client_manager_chooses_the_clients(folder: Path) -> None:
    own = """
from flwr.server import SimpleClientManager

class FirstTwo(SimpleClientManager):
    def sample(self, num_clients, min_num_clients=None, criterion=None):
        self.wait_for(4)
        return sorted(self.clients.values(), key=lambda one: int(one.cid))[:2]

client, server = older_app(lambda: older.FedAvg(**ZERO), client_manager=FirstTwo())
"""
    _, summary = flower(write_one_number(folder, own))
    assert model_of(summary) == pytest.approx(5 / 3 * (1 - 0.5**3))


OWN_LOOP = """
@client.query("count")
def count(message, context):
    asked = context.state.config_records.get("asked", {"times": 0})["times"] + 1
    context.state["asked"] = ConfigRecord({"times": asked})
    if context.node_config["partition-id"] == 1 and asked == 2 and "again" not in message.content:
        raise OSError("no data")
    about = message.metadata
    seen = {"times": asked, "node": context.node_id, "site": context.node_config["site"]}
    seen |= {"group": about.group_id, "ttl": about.ttl}
    seen["text"] = message.content["q"]["raw"].decode()
    arrays = ArrayRecord([message.content["names"]["0"].numpy()[::-1], np.array([np.nan])])
    return Message(RecordDict({"seen": ConfigRecord(seen), "names": arrays}), reply_to=message)


@server.main()
def main(grid, context):
    found = []
    question = ConfigRecord()
    content = RecordDict({"q": question, "names": ArrayRecord([np.array(["a", "bc"])])})
    for number in range(3):
        ids = []
        for node in grid.get_node_ids():
            question["raw"] = f"for {node}".encode()  # changes the earlier messages, too
            sent = Message(content, node, "query.count", group_id=f"g{number}", ttl=500)
            ids += grid.push_messages([sent])
        replies = []
        while len(replies) < len(ids):
            replies += grid.pull_messages(ids)
        replies.sort(key=lambda one: one.metadata.src_node_id)
        assert [one.metadata.reply_to_message_id for one in replies] == ids
        assert replies[0].content["names"]["0"].numpy().tolist() == ["bc", "a"]
        second = replies[1]
        found.append(dict(second.content["seen"]) if second.has_content() else second.error.reason)
        if number == 1:
            content["again"] = ConfigRecord()
    show(found)
"""


@CLOCKS
def test_messages_of_an_apps_own_loop_reach_their_nodes(folder: Path, clock: str) -> None:
    sites = [word for site in "abcd" for word in ("--node-config", f"site='{site}'")]
    found, summary = flower(write_one_number(folder, OWN_LOOP), "--clock", clock, *sites)
    seen = {"times": 1, "node": 3, "site": "b", "group": "g0", "ttl": 500, "text": "for 3"}
    assert found[0] == seen
    # An error is a reply, and as in Flower, it takes back the change of the client's state
    assert "OSError: no data" in found[1]
    assert found[2] == seen | {"times": 2, "group": "g2"}
    assert (summary["versions"], summary["updates_counted"], summary["failures"]) == (3, 11, 1)
    assert fl.load(summary["folder"]).verify()
    with pytest.raises(UserError, match="has no model, because its Flower app has its own loop"):
        fl.load(summary["folder"]).weights()


SECURE = """
from flwr.client.mod import secaggplus_mod
from flwr.server import LegacyContext
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

client, _ = older_app(None, mods=[secaggplus_mod])

@server.main()
def main(grid, context):
    context = LegacyContext(context, ServerConfig(2), older.FedAvg(**ZERO))
    DefaultWorkflow(SecAggPlusWorkflow(3, 2, max_weight=50, timeout=90))(grid, context)
"""


@CLOCKS
def test_secure_aggregation_gives_the_mean(folder: Path, clock: str) -> None:
    _, summary = flower(write_one_number(folder, SECURE), "--clock", clock)
    assert model_of(summary) == pytest.approx(3 * (1 - 0.5**2), abs=1e-4)
    assert (summary["versions"], summary["updates_counted"]) == (2, 8)


def test_secure_aggregation_goes_on_without_a_late_client(folder: Path) -> None:
    late = """
usual = moved

def moved(model, config, context):
    time.sleep(100 * (context.node_config["partition-id"] == 3))
    return usual(model, config, context)
"""
    _, summary = flower(write_one_number(folder, SECURE.replace("(2)", "(1)") + late))
    assert model_of(summary) == pytest.approx(14 / 6 / 2, abs=1e-4)
    assert (summary["updates_counted"], summary["dropouts"]) == (3, 1)


PLAIN = """
@server.main()
def main(grid, context):
    measure = lambda number, arrays: MetricRecord({"accuracy": arrays["0"].numpy().item() / 3})
    show(number_in(start(FedAvg(), grid, evaluate_fn=measure)))
"""


@pytest.mark.nightly
def test_a_run_has_rounds_traffic_and_metrics_for_reports(folder: Path, tmp_path: Path) -> None:
    write_one_number(folder, PLAIN)
    slow = keys("devices.delay=constant", "devices.delay_s=7")
    flower(folder, "--out", "own", *slow, *keys("experiment.versions=2"))
    flower(folder, "--out", "ours", *slow, *keys("aggregation.strategy=fedbuff"))
    run = fl.load("own")
    assert run.history["accuracy"].tolist() == pytest.approx([0, 0.5, 0.75])
    assert run.history["time_s"].tolist() == [0, 7, 14]
    assert run.history["examples"].tolist() == [0, 100, 100]
    assert run.history["train_turns"].tolist()[1:] == [1, 2]
    traffic = run.summary["traffic"]
    assert (traffic["counted"]["messages"], traffic["evaluate"]["messages"]) == (8, 8)
    assert min(traffic["counted"]["bytes_up"], traffic["evaluate"]["bytes_down"]) > 8 * 128
    assert (tmp_path / "own" / "model.npz").exists()
    table = CliRunner().invoke(app, ["results", "own", "ours"], catch_exceptions=False).stdout
    assert [line.split(",")[0] for line in table.splitlines()] == ["run", "own", "ours"]
    assert "clientapp" not in table
    assert f"{folder.name}.py:app" in run.report().read_text()


def test_a_run_in_which_every_client_fails_has_failed_and_can_begin_again(folder: Path) -> None:
    write_one_number(folder, f"{PLAIN}\nusual, moved = moved, lambda *given: 1 / 0")
    with pytest.raises(UserError, match=r"no client could do its work; .*ZeroDivisionError"):
        flower(folder, "--out", "run")
    module = vars(sys.modules[folder.name])
    module["moved"] = module["usual"]
    found, summary = flower(folder, "--out", "run")
    assert (found, summary["failures"]) == (pytest.approx(3 * (1 - 0.5**3)), 0)


def test_an_error_of_the_serverapp_ends_its_run_as_failed(folder: Path) -> None:
    write_one_number(folder, f"{PLAIN}    raise KeyError('late')")
    with pytest.raises(UserError, match=r"the ServerApp failed: .*line \d+: KeyError"):
        flower(folder, "--out", "run")
    assert (fl.load("run").status, fl.load("run").summary["versions"]) == ("failed", 3)


def test_the_seed_decides_the_clients_draws_only_in_a_simulation(folder: Path) -> None:
    own = """
moved = lambda model, config, context: (model + np.random.normal(), context.node_id, {})

@server.main()
def main(grid, context):
    show(number_in(start(FedAvg(fraction_train=0.5), grid)))
"""
    write_one_number(folder, own)
    first, _ = flower(folder)
    # Real clients may draw noise for their privacy, which nobody must be able to repeat.
    assert flower(folder, "--clock", "real")[0] != flower(folder, "--clock", "real")[0]
    assert flower(folder, "--workers", 2)[0] == first
    assert flower(folder, *keys("experiment.seed=0"))[0] != first


def test_the_apps_own_seeds_stay(folder: Path) -> None:
    torch = pytest.importorskip("torch")
    own = """
import torch

torch.manual_seed(7)
np.random.seed(7)

@server.main()
def main(grid, context):
    start(FedAvg(), grid, 1)
    show([torch.rand(1).item(), np.random.rand()])
"""
    found, _ = flower(write_one_number(folder, own))
    of_torch = torch.rand(1, generator=torch.Generator().manual_seed(7)).item()
    assert found == [of_torch, np.random.RandomState(7).rand()]
