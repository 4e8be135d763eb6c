"""A stopped ServerApp starts again, and gets the stored replies until it is where it was."""

import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("flwr")

import numpy as np

import fluffle as fl
from fluffle.flower.grid.journal import JOURNAL, MessageJournal, MessageRecord
from fluffle.flower.grid.transports import ClientReply
from fluffle.schemas import UserError
from tests.flower.apps import write_one_number
from tests.flower.commands import flower, keys

pytestmark = pytest.mark.extras

#: The server has a momentum and samples, and the clients' steps depend on their states.
STOPPABLE = """
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam

stop_at = None
strategy = lambda: FedAdam(fraction_train=0.75)
first = lambda: 0.0
usual = moved


def moved(model, config, context):
    model, examples, metrics = usual(model, config, context)
    return model * metrics["turns"], examples, metrics


def measure(number, arrays):
    if number == stop_at:
        raise KeyboardInterrupt
    return MetricRecord({"loss": arrays["0"].numpy().item()})


@server.main()
def main(grid, context):
    result = strategy().start(grid, ArrayRecord([np.full(1, first())]), 5, evaluate_fn=measure)
    show([number_in(result), [dict(one) for one in result.train_metrics_clientapp.values()]])
"""
SAME = ("weights_sha256", "versions", "updates_counted", "dropouts", "metrics", "virtual_s")


def stopped(folder: Path, *words: object, more: str = "") -> Any:
    """Leaves a run in the folder "run" that was stopped after round 3. Returns the app's module."""
    write_one_number(folder, f"{STOPPABLE}\nstop_at = 3\n{more}")
    with pytest.raises(AssertionError):
        flower(folder, "--out", "run", *words)
    assert (fl.load("run").status, fl.load("run").summary["versions"]) == ("stopped", 3)
    module: Any = sys.modules[folder.name]
    module.stop_at = None
    module.trained.clear()
    return module


@pytest.mark.parametrize(
    "words", [("--clock", "real"), keys("devices.preset=article")], ids=["real", "virtual"]
)
def test_a_stopped_run_ends_like_one_that_was_not_stopped(folder: Path, words: list[str]) -> None:
    module = stopped(folder, *words)
    found, summary = flower(folder, "--out", "run", *words)
    assert len(module.trained) == fl.load("run").history["updates"][-2:].sum()
    wanted, whole = flower(folder, "--out", "whole", *words)
    assert found == wanted
    assert [summary[key] for key in SAME] == [whole[key] for key in SAME]
    assert summary["traffic"].keys() == whole["traffic"].keys()
    for outcome, traffic in whole["traffic"].items():
        assert summary["traffic"][outcome]["messages"] == traffic["messages"]
    assert fl.load("run").history["loss"].tolist() == fl.load("whole").history["loss"].tolist()
    assert fl.load("run").verify()


def test_a_finished_run_goes_on_for_more_rounds(folder: Path) -> None:
    write_one_number(folder, STOPPABLE)
    flower(folder, "--out", "run", *keys("experiment.versions=2"))
    sys.modules[folder.name].trained.clear()
    found, summary = flower(folder, "--out", "run")
    assert (summary["versions"], len(sys.modules[folder.name].trained)) == (5, 9)
    assert found == flower(folder)[0]


def test_clients_train_again_where_the_journal_is_damaged(folder: Path, tmp_path: Path) -> None:
    module = stopped(folder)
    journal = tmp_path / "run" / JOURNAL
    journal.write_bytes(journal.read_bytes()[: journal.stat().st_size // 2])
    found, summary = flower(folder, "--out", "run")
    assert 6 < len(module.trained) < 15
    assert summary["updates_counted"] == 15
    assert found == flower(folder)[0]


def test_a_serverapp_that_does_not_repeat_itself_leaves_its_run_as_it_is(folder: Path) -> None:
    stopped(folder, more="first = np.random.default_rng().normal")
    with pytest.raises(UserError, match=r"cannot continue, because .* Choose another --out"):
        flower(folder, "--out", "run")
    assert (fl.load("run").status, fl.load("run").summary["versions"]) == ("stopped", 3)


def test_a_client_that_has_ended_the_run_tries_again(folder: Path) -> None:
    # Given a ServerApp that needs all replies, and a client that lacks its data in round 3
    strict = """
has_data = False

def moved(model, config, context):
    assert has_data or (config["server-round"], context.node_id) != (3, 2)
    return usual(model, config, context)

class Strict(FedAvg):
    def aggregate_train(self, number, replies):
        assert all(one.has_content() for one in replies)
        return super().aggregate_train(number, replies)

strategy = Strict
"""
    write_one_number(folder, STOPPABLE + strict)
    with pytest.raises(UserError, match="the ServerApp failed"):
        flower(folder, "--out", "run")
    vars(sys.modules[folder.name])["has_data"] = True
    found, summary = flower(folder, "--out", "run")
    assert (found[0], summary["updates_counted"]) == (pytest.approx(3 * (1 - 0.5**5)), 20)


def test_secret_noise_continues_and_is_forgotten_at_the_end(folder: Path, tmp_path: Path) -> None:
    private = "strategy = lambda: DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1, 1, 4)"
    module = stopped(folder, "--clock", "real", more=private)
    found, summary = flower(folder, "--clock", "real", "--out", "run")
    assert (summary["versions"], len(module.trained)) == (5, 8)
    assert not (tmp_path / "run" / JOURNAL).exists()
    assert found[0] != flower(folder, "--clock", "real")[0][0]
    # Without its journal, the finished run is not trained again
    module.trained.clear()
    assert flower(folder, "--clock", "real", "--out", "run") == ({}, summary)
    assert module.trained == []


@settings(max_examples=50, deadline=None)
@given(st.integers(0, 600), st.binary(max_size=30))
def test_a_damaged_journal_has_only_true_entries(
    tmp_path_factory: pytest.TempPathFactory, place: int, junk: bytes
) -> None:
    folder = tmp_path_factory.mktemp("journal")
    journal = MessageJournal(folder)
    for turn in (1, 2, 3):
        journal.add(
            turn,
            MessageRecord("d", ClientReply(turn, "w", {"message/0": np.full(9, turn, np.uint8)})),
        )
    journal.close()
    whole = (folder / JOURNAL).read_bytes()
    (folder / JOURNAL).write_bytes(whole[:place] + junk + whole[place + len(junk) :])
    journal = MessageJournal(folder)
    found = [journal.find(turn) for turn in (1, 2, 3)]
    journal.close()
    kept = [entry.answer.reply["message/0"][0] for entry in found if entry and entry.answer]
    assert kept == [1, 2, 3][: len(kept)]
    assert len(kept) >= min(3, 3 * place // len(whole))
