"""A version keeps its weights until its evaluation is judged, and the space for this is bounded."""

import random
from pathlib import Path

import pytest

from fluffle.aggregator.ledger.rollback import kept_versions
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.schemas import Evaluation, Experiment, RunStamp
from tests.aggregator.ledger.records import made, opened, update_record

EXPERIMENT = Experiment.model_validate(
    {"aggregation": {"keep_versions": 1}, "evaluation": {"every_updates": 1}}
)
#: The versions of a small model that may wait, and the best one.
MOST = 64 + 1


def add_version(ledger: Ledger) -> int:
    version = ledger.latest_version() + 1
    records = [update_record(version, version - 1)] if version else []
    ledger.make_version(made(version, *records), {}, 0.0, keep=1)
    assert len([*ledger.store.folder.iterdir()]) <= MOST
    return version


def evaluation(version: int, loss: float, worker: str = "evaluator") -> Evaluation:
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    return Evaluation(run=run, version=version, worker=worker, metrics={"loss": loss}, examples=9)


@pytest.mark.parametrize("seed", range(3))
def test_the_best_version_is_the_best_one_measured(tmp_path: Path, seed: int) -> None:
    # Given evaluators that come late, are slow or die, and an aggregator that is restarted
    rng = random.Random(seed)
    ledger = opened(tmp_path, EXPERIMENT)
    for _ in range(rng.choice([1, 70])):
        add_version(ledger)
    name = "first"
    for step in range(5):
        version = add_version(ledger)
        for _ in range(rng.choice([0, 5])):  # the announcement is on its way
            add_version(ledger)
        ledger.record_announcement(name, version)
        if rng.random() < 0.5:
            ledger.close()
            ledger = opened(tmp_path, EXPERIMENT)
        for _ in range(70 if step % 2 else 2):
            add_version(ledger)
        if rng.random() < 0.2:
            name = f"after-step-{step}"
            continue
        # When each result is better than all before, then each becomes the best version
        ledger.record_evaluation(evaluation(version, -step, name), 0.0)
        assert ledger.best() == (version, ledger.file_of(version))
    # And at the end, nothing waits
    ledger.finish("finished", "", [], {}, 0.0)
    assert len(kept_versions(ledger)) == 2


def test_evaluators_that_never_answer_do_not_fill_the_disk(tmp_path: Path) -> None:
    ledger = opened(tmp_path, EXPERIMENT)
    for number in range(MOST + 5):
        ledger.record_announcement(f"evaluator-{number}", add_version(ledger))
    ledger.record_announcement("too early", 1000)
    newest = add_version(ledger)
    assert {newest - 1, newest} <= {*kept_versions(ledger)}


def test_a_version_that_a_site_has_measured_waits_for_its_mean(tmp_path: Path) -> None:
    ledger = opened(tmp_path, EXPERIMENT)
    add_version(ledger)
    ledger.record_site_result("slow", evaluation(add_version(ledger), 1.0, "site:slow"))
    for _ in range(70):
        add_version(ledger)
    ledger.record_evaluation(evaluation(1, 1.0, "sites:slow"), 0.0)
    assert ledger.best() == (1, ledger.file_of(1))
