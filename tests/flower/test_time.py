"""Under the virtual clock, devices are slow and absent, and a ServerApp waits in virtual time."""

from pathlib import Path

import pytest

pytest.importorskip("flwr")

import fluffle as fl
from fluffle.schemas import UserError
from tests.flower.apps import write_one_number
from tests.flower.commands import flower, keys

pytestmark = pytest.mark.extras

AN_HOUR = keys("devices.delay=constant", "devices.delay_s=3600")
NEWER = """
@server.main()
def main(grid, context):
    start(FedAvg(fraction_evaluate=0.0, min_available_nodes={least}), grid, 2, timeout={timeout})
"""
OLDER = """
strategy = lambda: older.FedAvg(min_available_clients={least}, **ZERO)
client, server = older_app(strategy, 2, {timeout})
"""
BOTH = pytest.mark.parametrize("source", [NEWER, OLDER], ids=["newer", "older"])


def present(tmp_path: Path, *rows: str) -> list[str]:
    """Returns the options for devices that are available at these times: ``client,start,end``."""
    (tmp_path / "trace.csv").write_text("\n".join(["client,start,end", *rows]))
    return keys("devices.availability=trace", "devices.trace=trace.csv")


@BOTH
def test_all_clients_of_a_round_work_at_the_same_time(folder: Path, source: str) -> None:
    write_one_number(folder, source.format(least=2, timeout=None))
    _, summary = flower(folder, *AN_HOUR, *keys("task.clients=50"))
    assert (summary["virtual_s"], summary["updates_counted"]) == (7200, 100)


@BOTH
def test_a_round_ends_at_its_time_out_without_the_slow_clients(
    folder: Path, source: str, tmp_path: Path
) -> None:
    # Given that the last client is chosen although it is away, and will never come in time
    write_one_number(folder, source.format(least=2, timeout=5000))
    devices = present(tmp_path, "0,0,1e6", "1,0,1e6", "2,0,1e6", "3,9000,1e6")
    _, summary = flower(folder, *AN_HOUR, *devices, *keys("participation.only_available=false"))
    assert (summary["virtual_s"], summary["updates_counted"], summary["dropouts"]) == (10_000, 6, 2)
    run = fl.load(summary["folder"])
    assert run.weights()["trainable/0"] == pytest.approx(14 / 6 * 0.75)
    assert run.verify()


@BOTH
def test_a_strategy_waits_for_enough_nodes_and_gets_only_those_that_are_there(
    folder: Path, source: str, tmp_path: Path
) -> None:
    write_one_number(folder, source.format(least=3, timeout=None))
    devices = present(tmp_path, "0,0,1e6", "1,0,1e6", "2,90000,1e6", "3,500000,1e6")
    _, summary = flower(folder, *AN_HOUR, *devices)
    assert (summary["virtual_s"], summary["dropouts"]) == (97_200, 0)
    assert set(fl.load(summary["folder"]).updates["client"].astype(int)) == {0, 1, 2}


@BOTH
@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_a_strategy_that_would_wait_for_ever_is_ended(
    folder: Path, source: str, clock: str, tmp_path: Path
) -> None:
    write_one_number(folder, source.format(least=5, timeout=None))
    with pytest.raises(UserError, match=r"more nodes than the run has \(4\). Raise task.clients"):
        flower(folder, "--clock", clock)
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize("workers", [0, 1])
def test_a_client_that_sleeps_too_long_is_late(folder: Path, workers: int) -> None:
    sleeping = """
usual = moved

def moved(model, config, context):
    time.sleep([0, 10, 4999, 5000][context.node_config["partition-id"]])
    return usual(model, config, context)
"""
    write_one_number(folder, NEWER.format(least=2, timeout=5000) + sleeping)
    _, summary = flower(folder, "--workers", workers)
    assert (summary["virtual_s"], summary["updates_counted"], summary["dropouts"]) == (10_000, 6, 2)


def test_a_client_manager_waits_until_its_time_limit(folder: Path) -> None:
    own = """
from flwr.server import SimpleClientManager

class Patient(SimpleClientManager):
    def sample(self, *given, **more):
        assert not self.wait_for(5, timeout=100)
        return super().sample(*given, **more)

client, server = older_app(lambda: older.FedAvg(**ZERO), client_manager=Patient())
"""
    _, summary = flower(write_one_number(folder, own))
    assert (summary["virtual_s"], summary["updates_counted"]) == (300, 12)


@BOTH
def test_rounds_go_on_without_devices_that_drop_out(folder: Path, source: str) -> None:
    write_one_number(folder, source.format(least=2, timeout=None))
    half = keys("devices.dropout=0.5", "devices.exact_of=4", "devices.dropout_at=after_training")
    _, summary = flower(folder, *AN_HOUR, *half)
    assert (summary["virtual_s"], summary["updates_counted"], summary["dropouts"]) == (7200, 4, 4)


def test_a_round_without_any_reply_keeps_the_model(folder: Path) -> None:
    write_one_number(folder, NEWER.format(least=2, timeout=5000))
    slower = keys("devices.delay=constant", "devices.delay_s=6000")
    with pytest.raises(UserError, match="no reply has arrived in time"):
        flower(folder, *slower, "--out", "run")
    run = fl.load("run")
    assert (run.summary["versions"], run.summary["dropouts"]) == (2, 8)
    assert run.verify()


STOPS = """
@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0)
    strategy.start(grid, ArrayRecord([np.zeros(1)]), 5, should_stop=lambda number, _: number == 2)
"""


def test_an_app_stops_early_unless_its_strategy_is_replaced(folder: Path) -> None:
    pytest.importorskip("flwr", minversion="1.47")
    assert flower(write_one_number(folder, STOPS))[1]["versions"] == 2
    with pytest.raises(UserError, match="would not call should_stop"):
        flower(folder, *keys("aggregation.strategy=fedbuff"))


def test_an_app_pulls_replies_by_either_name_or_all(folder: Path) -> None:
    own = """
@server.main()
def main(grid, context):
    content = RecordDict({"arrays": ArrayRecord([np.zeros(1)]), "config": ConfigRecord()})
    ids = grid.push_messages([Message(content, 2, "train") for _ in range(4)])
    time.sleep(20_000)
    ways = [{"message_ids": ids[:1]}, {"reply_to_message_ids": ids[1:2]}, {"message_ids": []}, {}]
    assert [len(grid.pull_messages(**way)) for way in ways] == [1, 1, 0, 2]
"""
    assert flower(write_one_number(folder, own), *AN_HOUR)[1]["status"] == "finished"


def test_an_apps_own_loop_sleeps_and_reads_the_time_virtually(folder: Path) -> None:
    own = """
from time import sleep

@server.main()
def main(grid, context):
    content = RecordDict({"arrays": ArrayRecord([np.zeros(1)]), "config": ConfigRecord()})
    began = time.time()
    ids = grid.push_messages([Message(content, 2, "train"), Message(content, 2, "train")])
    found = []
    while time.time() - began < 5000:
        sleep(1000)
        found.append(len(grid.pull_messages(ids)))
    while not grid.pull_messages(ids):
        pass
    show([found, round(time.time() - began)])
"""
    found, summary = flower(write_one_number(folder, own), *AN_HOUR)
    assert found == [[0, 0, 0, 1, 0], 7200]
    assert summary["virtual_s"] == 7200


def test_a_loop_that_waits_for_nodes_without_an_end_is_ended(folder: Path) -> None:
    own = """
@server.main()
def main(grid, context):
    while len(grid.get_node_ids()) < 5:
        time.sleep(2)
"""
    with pytest.raises(UserError, match="waits without an end, and 4 of 4 nodes are available"):
        flower(write_one_number(folder, own))
