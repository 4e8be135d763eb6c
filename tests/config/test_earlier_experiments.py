"""Experiments that an earlier release took: this one takes them, and names what has no effect."""

import json
import logging
import warnings
from pathlib import Path
from typing import Any

import pytest

from fluffle.base.logs import deduplicate_logs
from fluffle.config.experiment_file import experiment_of, load_experiment
from fluffle.config.python_arguments import resolve
from fluffle.schemas import Experiment
from fluffle.schemas.experiment import log
from fluffle.sweeps.plan import make_plan

#: Drawn from the keys and values of commit 26beb61, which takes each of them.
DOCUMENTS = Path(__file__).parent / "earlier" / "26beb61.jsonl"
MNIST = Path(__file__).parents[2] / "experiments" / "mnist.toml"
FEDBUFF = {"aggregation": {"strategy": "fedbuff", "staleness": "polynomial"}}


def test_every_experiment_of_the_first_release_is_read(tmp_path: Path) -> None:
    for line in DOCUMENTS.read_text().splitlines():
        document = json.loads(line)
        found = experiment_of(document, tmp_path, line)
        strategy = document.get("aggregation", {}).get("strategy")
        assert found.aggregation.strategy in (
            [strategy] if strategy else ["balanced", "paced", "fedbuff"]
        )


@pytest.mark.parametrize("strategy", ["krum", "multi-krum", "trimmed-mean", "median"])
def test_a_robust_rule_takes_the_quorum_that_there_is_and_says_what_it_withstands(
    caplog: pytest.LogCaptureFixture, strategy: str
) -> None:
    experiment = load_experiment(MNIST, [f"aggregation.strategy={strategy}"])
    assert (experiment.quorum, experiment.min_updates <= 3) == (3, True)
    weak = [line for line in caplog.messages if "does not protect against any bad update" in line]
    assert len(weak) == (strategy != "median")


@pytest.mark.parametrize(
    ("tables", "key"),
    [
        ({"aggregation": {"trigger": "deadline", "quorum": 3}}, "aggregation.quorum"),
        ({"aggregation": {"strategy": "fedavg", "parameters": {}}}, "aggregation.parameters"),
        ({"aggregation": {"plateau_factor": 0.1}}, "aggregation.plateau_factor"),
        (
            {"aggregation": {"plateau_patience": 2}, "evaluation": {"every_updates": 0}},
            "aggregation.plateau_patience",
        ),
        ({"partition": {"parameters": {"a": 1}}}, "partition.parameters"),
        ({"participation": {"stop_stale": True}}, "participation.stop_stale"),
        ({"training": {"optimizer": "sgd", "nesterov": True}}, "training.nesterov"),
        ({"training": {"steps": 5, "epochs": 2}}, "training.epochs"),
        ({"training": {"algorithm_parameters": {"a": 1}}}, "training.algorithm_parameters"),
        ({"training": {"algorithm": "moon", "proximal_mu": 0.1}}, "training.proximal_mu"),
        ({"devices": {"exact_of": 10}}, "devices.exact_of"),
    ],
)
def test_a_key_without_an_effect_is_one_line(
    caplog: pytest.LogCaptureFixture, tables: dict[str, dict[str, Any]], key: str
) -> None:
    found = Experiment.model_validate(tables)
    assert [line.split()[:4] for line in caplog.messages] == [[key, "has", "no", "effect"]]
    # And the experiment is the one without it
    table, name = key.split(".")
    without = {k: v for k, v in tables[table].items() if k != name}
    assert found == Experiment.model_validate({**tables, table: without})


class Mine:
    """A strategy of one's own."""

    sends = "delta"


def test_a_class_takes_the_place_of_the_strategy_in_a_file() -> None:
    # When the file has a key that is another strategy's, Python warns once
    with pytest.warns(UserWarning, match=r"aggregation\.staleness has no effect") as said:
        found = resolve(FEDBUFF, {"strategy": Mine})
    assert (len(said), said[0].filename) == (1, __file__)
    # Then it can be taken out, and nothing is said
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert resolve(FEDBUFF, {"strategy": Mine, "staleness": None}) == found


def test_a_sweep_names_a_key_once_not_once_a_run(caplog: pytest.LogCaptureFixture) -> None:
    grid: dict[str, list[Any]] = {
        "aggregation.strategy": ["fedbuff", "scaffold"],
        "training.proximal_mu": [0.01, 0.1],
    }
    with deduplicate_logs(log), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        plan = make_plan(FEDBUFF, grid, 2, {"optimizer": "sgd"}, "virtual", None)
    assert len(plan.cells) == 8
    told = [r.args[0] for r in caplog.records if r.levelno == logging.WARNING and r.args]
    assert sorted(map(str, told)) == ["aggregation.staleness", "training.proximal_mu"]
