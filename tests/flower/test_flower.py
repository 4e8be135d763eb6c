"""Apps that were written for Flower run as they are. ``test_releases`` installs it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.flower.apps import write

pytest.importorskip("flwr")

from fluffle.commands.app import app
from fluffle.schemas import UserError
from tests.flower.commands import flower, keys, log_of

pytestmark = pytest.mark.extras


def test_an_app_runs_as_it_is_and_gets_its_result(tmp_path: Path) -> None:
    # When an app with a mod, a lifespan, a state and a configuration by round runs
    whole = write(tmp_path / "whole"), "--out", tmp_path / "run"
    found, summary = flower(*whole)
    # Then its rounds are those of FedAvg: half of the way to the weighted mean, 0·1 … 3·4 / 10 = 2
    assert summary["versions"] == 4
    assert found["arrays"][0] == pytest.approx([2 * (1 - 0.5**4)])
    assert len(found["arrays"][1]) == 2
    # And all clients took part in each, with its number, its configuration and what they kept
    assert [*found["train"]] == ["1", "2", "3", "4"]
    assert found["train"]["3"] == pytest.approx(
        {"round": 3, "step": 1, "turns": 3, "opened": 1, "mods": 1}
    )
    # And server and clients have measured every version
    assert found["server"]["4"] == pytest.approx({"accuracy": 1 / 1.125, "at": 4})
    assert [*found["clients"]] == ["1", "2", "3", "4"]
    assert [*found["server"]] == ["0", "1", "2", "3", "4"]
    assert found["clients"]["4"]["both"] == [1, 2]
    assert [of["kept"] for of in found["clients"].values()] == [1, 2, 3, 4]
    assert found["clients"]["4"]["eval_loss"] == pytest.approx(0.125)
    assert summary["accuracy"] == pytest.approx(1 / 1.125)
    # And the same command gives the ServerApp the result of the finished run
    assert flower(*whole) == (found, summary)


def test_rounds_go_on_without_a_client_that_always_fails(tmp_path: Path) -> None:
    # Given an app whose last client cannot read its data
    folder = write(tmp_path / "one_fails")
    client = folder / "one_fails" / "client_app.py"
    check = 'assert context.node_config["num-partitions"] == 4'
    client.write_text(client.read_text().replace(check, 'assert own != 3, "no data"'))
    # When it runs, then the others move towards their weighted mean, (0·1 + 1·2 + 2·3) / 6
    found, summary = flower(folder)
    assert found["arrays"][0] == pytest.approx([8 / 6 * (1 - 0.5**4)])
    assert [(one["client"], one["times"]) for one in summary["failed_clients"]] == [("3", 4)]


def test_the_engine_is_set_up_before_an_app_uses_it(tmp_path: Path) -> None:
    # Given a ServerApp that says which engine its Keras would use
    folder = write(tmp_path / "early", more='\nimport os\nprint("ON", os.getenv("KERAS_BACKEND"))')
    # When it runs in a new process
    told = [sys.executable, "-m", "fluffle", "flower", folder, "--clock", "virtual"]
    clean = {name: value for name, value in os.environ.items() if name != "KERAS_BACKEND"}
    done = subprocess.run(told, cwd=tmp_path, env=clean, capture_output=True, text=True)
    # Then Fluffle has chosen the engine before it loads the app's code
    assert done.returncode == 0, done.stderr
    assert "ON tensorflow" in done.stdout


def test_of_flowers_log_only_the_apps_own_messages_are_shown(tmp_path: Path, caplog) -> None:
    # Given an app that logs with Flower's logger, and sets its level as the app opacus does
    own = """
from logging import INFO, getLogger
from flwr.common.logger import log
getLogger("flwr").setLevel(INFO)
log(INFO, "Here I am")
"""
    folder = write(tmp_path / "logs", more=f"\n{own}")
    # When it runs, then Flower's messages, such as those about sampled nodes, do not appear
    flower(folder, "-c", "num-server-rounds=1")
    assert [one.getMessage() for one in caplog.records if one.name == "flwr"] == ["Here I am"]


def test_an_app_of_the_older_interface_runs_as_it_is(tmp_path: Path) -> None:
    # When it runs with clients that need about a minute, and has no time limit for a round
    slow = ("--set", "devices.delay=exponential", "--set", "devices.delay_s=60")
    _, summary = flower(write(tmp_path / "older", older=True), *slow)
    # Then each round waits for all clients. The first one ends at the mean, 1.5; the second moves
    # half of the way from there, to it
    assert (summary["versions"], summary["updates_counted"]) == (2, 8)
    assert summary["loss"] == pytest.approx(0)
    assert summary["accuracy"] == 0.5


def test_a_table_of_several_runs_has_a_column_for_each_value_that_differs(tmp_path: Path) -> None:
    # Given an app that also sends the value to its clients
    folder = write(tmp_path / "rates")
    server = folder / "rates" / "server_app.py"
    server.write_text(server.read_text().replace('"lr": 0.1', '"lr": context.run_config["rate"]'))
    # When it runs with two rates
    runs = [str(tmp_path / rate) for rate in ("0.5", "0.2")]
    for run in runs:
        flower(folder, "-c", f"rate={Path(run).name}", "--out", run)
    # Then the table says which run had which
    table = CliRunner().invoke(app, ["results", *runs], catch_exceptions=False).stdout
    assert table.startswith("run,rate,seed,")
    assert [line.split(",")[1] for line in table.splitlines()[1:]] == ["0.5", "0.2"]


@pytest.mark.parametrize(
    ("more", "words", "said"),
    [
        ("Slower()", ("--set", "task.clients=1"), "more nodes than the run has"),
        ("Slower()", ("--set", "num_supernodes=9"), "did you mean task.clients"),
        ("Slower()", ("-c", "num-supernodes=9"), "--set task.clients=9"),
        ("Slower()", ("-c", "rat=9"), "rat is not in .* did you mean rate"),
        ("Slower()", ("-c", "rate 9"), "write pairs as for flwr run"),
        ("Slower()", ("-c", "rate=0.1,0.2"), "rate has several values. .* once for each value"),
        ("Slower(a=1)", (), r"the ServerApp failed: server_app.py, line \d+: TypeError: .*'a'"),
        ("Slower()", ("--federation-config", "num-supernodes=0"), "must be a whole number above"),
        ("Slower()", (*("--node-config", "a=1") * 2, *keys("clients=3")), "is given 2 times"),
    ],
)
def test_mistakes_are_named(folder, tmp_path, more, words, said) -> None:
    write(folder, more)
    with pytest.raises(UserError, match=said):
        flower(folder, "--out", tmp_path / "run", *words)
    assert not (tmp_path / "run").exists()


def test_options_without_an_effect_are_named(folder: Path) -> None:
    federation = "options.num-supernodes=4 client-resources-num-cpus=2"
    code, log = log_of(write(folder), "--federation-config", federation, *keys("epochs=2"))
    assert code == 0, log
    assert "client-resources-num-cpus has no effect, only num-supernodes has" in log
    assert "training.epochs has no effect on a Flower app" in log


def test_a_folder_without_an_app_is_named(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="is not a Flower app: it has no file pyproject"):
        flower(tmp_path)


def test_flower_sends_no_statistics() -> None:
    from fluffle.flower import releases

    sends = releases.sys.modules[releases.event.__module__]
    assert sends.FLWR_TELEMETRY_ENABLED == "0"
