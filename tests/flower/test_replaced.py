"""On request, one of Fluffle's strategies replaces the app's aggregation."""

import sys
from pathlib import Path

import pytest

pytest.importorskip("flwr")

import fluffle as fl
from fluffle.schemas import UserError
from tests.flower.apps import RATE_FOLLOWS_THE_LOSS, write, write_one_number
from tests.flower.commands import flower, keys, log_of

pytestmark = pytest.mark.extras

FEDAVG = keys("aggregation.strategy=fedavg")
FEDBUFF = keys("aggregation.strategy=fedbuff")
TELLING = """
calls = []

class Telling(FedAvg):
    def configure_train(self, number, arrays, config, grid):
        calls.append(f"configure {number}")
        return super().configure_train(number, arrays, config, grid)

    def aggregate_train(self, number, replies): ...

@server.main()
def main(grid, context):
    measure = lambda number, _: calls.append(f"evaluate {number}")
    result = start(Telling(), grid, evaluate_fn=measure)
    show([calls, sum(result.evaluate_metrics_clientapp[3]["confusion"])])
"""


def test_the_rate_follows_the_loss(folder: Path) -> None:
    _, summary = flower(write_one_number(folder, RATE_FOLLOWS_THE_LOSS), *FEDAVG)
    assert summary["metrics"]["model"] == pytest.approx(3 + 4.5 * 0.375**5)


def test_one_line_names_the_methods_and_they_are_called_when_their_version_is_due(
    folder: Path,
) -> None:
    slow = keys("devices.delay=exponential", "devices.delay_s=2", "evaluation.every_updates=1")
    code, log = log_of(write_one_number(folder, TELLING), *FEDBUFF, *slow)
    assert code == 0, log
    assert (
        "Fluffle's fedbuff replaces the aggregation of Telling. Called: configure_train (only for "
        "its configuration), configure_evaluate, aggregate_evaluate, evaluate_fn. Not called: "
        "Telling.aggregate_train, start. If this code clips updates or adds noise"
    ) in log
    due = ", ".join(f'"evaluate {number}", "configure {number + 1}"' for number in range(3))
    assert f'RESULT [[{due}, "evaluate 3"], 4950.0]' in log


def test_phones_train_the_app_with_either_aggregation(folder: Path) -> None:
    write(folder)
    for words in ([], FEDBUFF):
        assert flower(folder, *keys("devices.preset=phones"), *words)[1]["versions"] == 4


def test_under_the_real_clock_each_round_is_configured_once(folder: Path) -> None:
    (calls, _), _ = flower(write_one_number(folder, TELLING), *FEDAVG, "--clock", "real")
    assert [one for one in calls if "conf" in one] == [f"configure {n}" for n in (1, 2, 3)]
    assert len(sys.modules[folder.name].trained) >= 12


def test_a_key_that_needs_our_aggregation_says_so_and_its_run_can_be_replayed(folder: Path) -> None:
    code, log = log_of(write(folder), *keys("aggregation.keep_updates=true"), "--out", "run")
    assert code == 0, log
    assert "aggregation.keep_updates needs Fluffle's aggregation, so results can differ" in log
    assert fl.load(folder / "run").verify(replay=True)


@pytest.mark.parametrize(
    ("strategy", "ours"),
    [
        ("FedAdam(eta=0.2, tau=0.1)", {"strategy": "fedadam", "server_tau": 0.1}),
        ("MultiKrum(num_nodes_to_select=2)", {"strategy": "multi-krum", "krum_selected": 2}),
    ],
)
def test_without_a_named_strategy_the_apps_becomes_ours(
    folder: Path, strategy: str, ours: dict[str, object]
) -> None:
    pytest.importorskip("flwr.serverapp.strategy.multikrum")
    write(folder, strategy, f", {strategy.partition('(')[0]}")
    _, summary = flower(folder, "-c", "num-server-rounds=1", *keys("aggregation.deadline_s=5"))
    assert fl.load(summary["folder"]).experiment.aggregation.model_dump().items() >= ours.items()


@pytest.mark.parametrize(
    ("strategy", "words", "said"),
    [
        ("QFedAvg(0.1)", keys("quorum=2"), "aggregation.quorum needs .* no counterpart of QFedAvg"),
        ("Own()", keys("quorum=2"), r"would not call Own.aggregate_train\(\). Do without it"),
        ("Slower()", [*FEDBUFF, *keys("clients=1")], "Slower waits for 2 clients, but the run has"),
        ("grid.push_messages([])", FEDBUFF, "uses grid.push_messages, so it has its own .* loop"),
    ],
)
def test_what_cannot_be_replaced_is_named(
    folder: Path, tmp_path: Path, strategy: str, words: list[str], said: str
) -> None:
    own = ", QFedAvg\n\nclass Own(FedAvg):\n    def aggregate_train(self, number, replies): ..."
    with pytest.raises(UserError, match=said):
        flower(write(folder, strategy, own), "--out", "run", *words)
    assert not (tmp_path / "run").exists()


def test_the_same_app_trains_asynchronously(tmp_path: Path) -> None:
    app = write(tmp_path / "late")
    slow = ("devices.delay=exponential", "devices.delay_s=2", "aggregation.strategy=fedbuff")
    settings = [word for one in slow for word in ("--set", one)]
    rounds = ("--run-config", "num-server-rounds=9 rate=0.2")
    found, summary = flower(app, *settings, *rounds)
    again, _ = flower(app, *settings, *rounds)
    assert summary["versions"] == 9
    assert summary["updates_counted"] == 27  # three for each version, not a cohort of four
    assert found["arrays"] == again["arrays"]


def test_stale_updates_leave_the_variances_of_batch_normalisation_positive(tmp_path: Path) -> None:
    # Given a model with the arrays of PyTorch's batch normalisation, and clients whose variance is
    # a tenth of the global one
    folder = write(tmp_path / "norm")
    for name, old, new in (
        ("server", "np.ones((2, 3), np.float32)", "np.ones(2), np.ones(2), np.array(0)"),
        (
            "client",
            'array + context.run_config["rate"] * (own - array)',
            "np.asarray(array * 0.1, array.dtype)",
        ),
        ("client", "import time", "import time\nimport numpy as np"),
    ):
        file = folder / "norm" / f"{name}_app.py"
        file.write_text(file.read_text().replace(old, new))
    # When the clients train asynchronously, then the variance stays positive
    late = ("aggregation.strategy=fedbuff", "aggregation.quorum=1", "devices.delay_s=2")
    found, _ = flower(folder, *(word for one in late for word in ("--set", one)))
    assert min(found["arrays"][2]) > 0


def test_arrays_that_clients_do_not_return_stay_as_they_are(tmp_path: Path) -> None:
    # Given an app whose clients keep the second array for themselves
    folder = write(tmp_path / "part")
    client = folder / "part" / "client_app.py"
    part = client.read_text().replace("ArrayRecord(weights)", "ArrayRecord(weights[:1])")
    client.write_text(part)
    # When it runs, then only the first array changes
    found, _ = flower(folder, *FEDAVG)
    assert found["arrays"] == [pytest.approx([2 * (1 - 0.5**4)]), [[1, 1, 1]] * 2]


def test_an_app_combines_the_metrics_of_its_clients_itself(tmp_path: Path) -> None:
    # Given a strategy with a function for the clients' training metrics
    own = """
def most(replies, key):
    kept = [reply["metrics"] for reply in replies]
    return MetricRecord({"most": max(one[key] for one in kept), "turns": kept[0]["turns"]})
"""
    folder = write(tmp_path / "most", "FedAvg(train_metrics_aggr_fn=most)", f"\n{own}")
    # When the app runs, then its result has what this function returns for each round
    found, _ = flower(folder, "-c", "num-server-rounds=2", *FEDAVG)
    assert found["train"] == {"1": {"most": 4, "turns": 1}, "2": {"most": 4, "turns": 2}}
