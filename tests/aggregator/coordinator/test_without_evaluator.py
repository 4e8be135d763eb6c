"""When sites stand in for an evaluator: for version 0, and at the end of a run."""

from dataclasses import replace

import numpy as np
import pytest

from fluffle.aggregator.coordinator.timers import EVALUATOR_WAIT_S, FINAL_AGAIN_S
from fluffle.aggregator.ledger.resume_settings import difference_of, with_original_defaults
from fluffle.broker import Envelope
from fluffle.config.experiment_file import experiment_of
from fluffle.schemas import Assignment, Event, Experiment, Plan
from fluffle.worker.services.turn_answers import initial_update
from tests.aggregator.scripted_sites import MODEL, SiteFederation

NO_TASK = {"name": "none"}


def makes_version_0(run, site="a", user="a"):
    turn = Assignment.to_initialise(run.coordinator.run, Plan.of(run.experiment, "delta"))
    run.worker.submit(replace(Envelope.of(initial_update(turn, site, MODEL)), user_id=user))
    run.settle()
    return run.coordinator.phase == "running"


def hear_evaluator(run):
    run.worker.emit(Envelope.of(Event(run=run.coordinator.run, kind="evaluating", worker="e")))
    run.settle()


def test_without_a_task_a_listed_site_makes_version_0_in_its_own_name(tmp_path):
    run = SiteFederation(tmp_path, "ab", initial=None, identity="broker", task=NO_TASK)
    assert not makes_version_0(run, user="b")
    assert makes_version_0(run)


@pytest.mark.parametrize("has_evaluator", [False, True])
def test_with_a_task_the_evaluator_comes_first(tmp_path, has_evaluator):
    run = SiteFederation(tmp_path, "ab", initial=None)
    if has_evaluator:
        hear_evaluator(run)
    assert not makes_version_0(run)
    run.wait(EVALUATOR_WAIT_S)
    assert makes_version_0(run) != has_evaluator


def test_an_evaluator_that_comes_late_or_fails_keeps_its_right(tmp_path):
    late = SiteFederation(tmp_path / "late", "ab", initial=None)
    late.wait(EVALUATOR_WAIT_S)
    hear_evaluator(late)
    assert not makes_version_0(late)
    assert makes_version_0(late, "e", "e")

    run = SiteFederation(tmp_path / "fails", "ab", initial=None)
    turn = Assignment.to_initialise(run.coordinator.run, Plan.of(run.experiment, "delta"))
    broken = {name: array * np.nan for name, array in MODEL.items() if array.dtype.kind == "f"}
    run.worker.submit(Envelope.of(initial_update(turn, "e", broken)))
    run.wait(EVALUATOR_WAIT_S)
    assert not makes_version_0(run)


def test_a_study_waits_for_its_evaluator_but_a_centre_without_a_task_has_none(tmp_path):
    run = SiteFederation(tmp_path / "task", "ab", initial=None, has_study=True)
    run.wait(10 * EVALUATOR_WAIT_S)
    assert not makes_version_0(run)
    assert makes_version_0(run, "e", "e")
    run = SiteFederation(tmp_path / "none", "ab", initial=None, has_study=True, task=NO_TASK)
    assert makes_version_0(run)


@pytest.mark.parametrize(
    "tables",
    [
        {"update": [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 1.0}]},
        {"dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0}},
        {"aggregation": {"strategy": "median"}},
        {"participation": {"trusted_users": ["centre"], "identity": "broker"}},
    ],
)
def test_no_site_makes_version_0_of_a_protected_run(tmp_path, tables, said):
    run = SiteFederation(tmp_path, "abc", initial=None, task=NO_TASK, **tables)
    run.wait(EVALUATOR_WAIT_S)
    assert not makes_version_0(run)
    assert any("no site may make" in line and "--initial" in line for line in said)


@pytest.mark.parametrize("has_evaluator", [False, True])
def test_the_end_waits_for_no_site_that_has_left_and_no_unknown_evaluator(tmp_path, has_evaluator):
    tables = {"experiment": {"versions": 1}, "evaluation": {"every_updates": 1}}
    tables["aggregation"] = {"strategy": "fedbuff", "quorum": 1}
    run = SiteFederation(tmp_path, "a", **tables)
    if has_evaluator:
        hear_evaluator(run)
    run.share("a", loss=1.0)
    run.train("a")
    run.wait(EVALUATOR_WAIT_S + FINAL_AGAIN_S)
    assert run.coordinator.phase == "finishing"
    run.tell("a", "left")
    assert run.coordinator.phase == ("finishing" if has_evaluator else "done")


def test_the_end_waits_for_nothing_if_nobody_measures(tmp_path):
    tables = {"experiment": {"versions": 1}, "evaluation": {"every_updates": 1}}
    run = SiteFederation(tmp_path, "a", aggregation={"strategy": "fedbuff", "quorum": 1}, **tables)
    run.wait(EVALUATOR_WAIT_S)
    run.train("a")
    assert run.coordinator.phase == "done"


def test_a_run_that_began_with_the_default_task_keeps_it(tmp_path):
    sites = {"participation": {"residents": ["a"]}}
    began = Experiment.model_validate(sites)
    today = experiment_of(sites, tmp_path, "")
    assert (today.task.name, today.task.clients) == ("none", 0)
    assert difference_of(began, with_original_defaults(today, began)) is None
