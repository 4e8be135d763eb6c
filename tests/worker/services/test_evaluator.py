"""An evaluator that comes when a run is over, or nearly so."""

import threading

import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Evaluation, Experiment, GlobalModel, Plan, RunStamp
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.services.evaluator import EvaluationSchedule, EvaluatorService

PATIENCE_S = 60.0
RUN = RunStamp(run_id="run", run_started=1, epoch=1)
PLAN = Plan.of(Experiment.model_validate({"task": {"name": "digits-lr", "clients": 4}}), "delta")


def last(attempt: int, run: RunStamp = RUN) -> GlobalModel:
    return GlobalModel(run=run, version=7, attempt=attempt, final=True, plan=PLAN, tensors={})


def test_only_what_was_published_since_it_came_is_waited_for() -> None:
    cadence = EvaluationSchedule()
    # The newest model of the broker may be of a run that ended days ago, and comes again
    assert not cadence.waited_for(last(1))
    assert not cadence.waited_for(last(1))
    # Another run's is as old
    other = RUN.model_copy(update={"run_id": "other", "run_started": 2})
    assert not cadence.waited_for(last(9, other))
    # A further attempt is new
    assert cadence.waited_for(last(10, other))


def model(version: int, updates: int, test: str, final: bool = False) -> GlobalModel:
    tables = {"evaluation": {"every_updates": 5, "test": test}}
    plan = Plan.of(Experiment.model_validate(tables), "delta")
    return GlobalModel(
        run=RUN, version=version, updates=updates, final=final, plan=plan, tensors={}
    )


def evaluated(version: int, *metrics: str) -> Evaluation:
    found = dict.fromkeys(metrics, 0.5)
    return Evaluation(run=RUN, version=version, worker="e", metrics=found, examples=10)


@pytest.mark.parametrize(
    ("test", "measured", "again"),
    [
        ("end", ("validation_loss",), True),
        ("end", ("loss",), False),  # a task that holds nothing out
        ("always", ("loss", "validation_loss"), False),
    ],
)
def test_the_last_version_is_measured_again_where_only_validation_examples_were(
    test: str, measured: tuple[str, ...], again: bool
) -> None:
    cadence = EvaluationSchedule()
    # Given a version that is evaluated because it is time
    assert cadence.due(model(3, 5, test))
    assert model(3, 5, test).wants_test == (test == "always")
    cadence.measured(evaluated(3, *measured))
    assert not cadence.due(model(3, 5, test))
    # When the run ends with it, then it is evaluated on test examples, once
    last = model(3, 5, test, final=True)
    assert last.wants_test
    assert cadence.due(last) == again
    assert not cadence.due(last)


def test_a_run_that_goes_on_from_an_older_copy_is_evaluated_from_there() -> None:
    cadence = EvaluationSchedule()
    assert cadence.due(model(30, 150, "end"))
    # When its folder was lost, and it goes on from a copy of three weeks ago
    assert cadence.due(model(2, 10, "end"))
    assert not cadence.due(model(3, 14, "end"))
    assert cadence.due(model(4, 15, "end"))


@pytest.mark.slow
@pytest.mark.tensorflow
def test_the_model_of_an_earlier_leader_does_not_end_the_evaluator_of_a_resumed_run() -> None:
    # Given a broker that has kept a model whose task no longer exists
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    leader.lead(1)
    leader.consume(10)
    gone = PLAN.model_copy(update={"task": PLAN.task.model_copy(update={"name": "gone.py:Gone"})})
    tensors = make_trainer(PLAN).initial()
    leader.publish_model(Envelope.of(GlobalModel(run=RUN, version=7, plan=gone, tensors=tensors)))
    service = EvaluatorService(broker.worker("e", 0), "e", run_id="run", first_epoch=2)
    thread = threading.Thread(target=service.run, daemon=True)
    thread.start()
    assert leader.receive(1.0) is None
    # When the new leader publishes the same version, then only this one is evaluated
    run = RUN.model_copy(update={"epoch": 2})
    leader.publish_model(Envelope.of(GlobalModel(run=run, version=7, plan=PLAN, tensors=tensors)))
    evaluation = leader.receive(PATIENCE_S).envelope.message()
    assert (evaluation.run, evaluation.version) == (run, 7)
    service.stop()
    thread.join(PATIENCE_S)


@pytest.mark.slow
@pytest.mark.tensorflow
def test_an_evaluator_that_comes_back_after_the_last_version_evaluates_it() -> None:
    # Given a run whose last version was published before the evaluator came
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    leader.lead(1)
    leader.consume(10)
    tensors = make_trainer(PLAN).initial()
    leader.publish_model(Envelope.of(last(1).model_copy(update={"tensors": tensors})))
    service = EvaluatorService(broker.worker("e", 0), "e")
    thread = threading.Thread(target=service.run, daemon=True)
    thread.start()
    assert leader.receive(1.0) is None
    # When its aggregator, which waits, publishes it again
    leader.publish_model(Envelope.of(last(2).model_copy(update={"tensors": tensors})))
    # Then it is evaluated, and the evaluator leaves
    delivery = leader.receive(PATIENCE_S)
    assert delivery is not None
    evaluation = delivery.envelope.message()
    assert isinstance(evaluation, Evaluation)
    assert evaluation.version == 7
    thread.join(PATIENCE_S)
    assert not thread.is_alive()
