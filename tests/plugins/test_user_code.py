"""Whatever a client's code says or raises ends one turn, and no worker, evaluator or aggregator."""

import logging
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.base.tracebacks import noting_failures
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import (
    ClientFailed,
    ClientUpdate,
    Evaluation,
    Event,
    Experiment,
    GlobalModel,
    Plan,
    RunStamp,
    Tensors,
    UserError,
)
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from fluffle.worker.services import evaluations
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.evaluator import EvaluatorService
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot import Slot
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.tasks.registry import load_task
from tests.plugins.users_trainer import WEIGHTS, UsersTrainer
from tests.site.in_process import in_process

RUN = RunStamp(run_id="run", run_started=1, epoch=1)
EXPERIMENT = Experiment.model_validate(
    {
        "experiment": {"versions": 2},
        "task": {"clients": 4},
        "aggregation": {"quorum": 2, "deadline_s": 60.0},
        "evaluation": {"every_updates": 0},
    }
)


class Silent(Exception):
    def __str__(self) -> str:
        raise RuntimeError("not even this")


class Leaves(Exception):
    def __str__(self) -> str:
        raise SystemExit(3)


class Odd(BaseException):
    pass


def recurse() -> None:
    recurse()


def throw(error: BaseException) -> Callable[[], None]:
    def code() -> None:
        raise error

    return code


RAISED: dict[str, Callable[[], None]] = {
    "a surrogate": throw(ValueError("a file named \udcff")),
    "a text that raises": throw(Silent()),
    "a text that exits": throw(Leaves()),
    "SystemExit": throw(SystemExit(1)),
    "GeneratorExit": throw(GeneratorExit()),
    "KeyboardInterrupt of a thread": throw(KeyboardInterrupt()),
    "StopIteration": throw(StopIteration(1)),
    "a BaseException of one's own": throw(Odd("odd")),
    "a name of two lines": throw(type("Bad\nname", (Exception,), {})("x")),
    "RecursionError": recurse,
    "MemoryError": throw(MemoryError()),
    "an enormous text": throw(ValueError("x" * 10_000_000)),
    "lines and escapes": throw(ValueError("one\ntwo\x1b[31m\x00")),
}

MEASURED: dict[str, Any] = {
    "a loss that no message carries": {"loss": 1.7e308},
    "no number": {"loss": "low"},
    "None": {"loss": None},
    "an array": {"loss": np.zeros(3)},
    "not finite": {"loss": float("nan")},
    "endless": {"loss": 10**400},
    "a thousand": {f"m{i}": 1.0 for i in range(1000)},
}
TAKEN: dict[str, Any] = {
    "a surrogate": {"\udcff": 1.0},
    "a long name": {"x" * 1000: 1.0},
    "a name of the log's": {"version": 1.0, "at": 2.0, "event": 3.0},
    "no text for a name": {7: 1.0, None: 2.0},
    "NumPy's numbers": {"loss": np.float32(0.5), "n": np.int64(3), "b": np.bool_(True)},
}


def federation(
    folder: Path, trainer: UsersTrainer, initial: Tensors | None
) -> tuple[str, list[Any]]:
    """A run with one slot of this trainer: how it ended, and what turns brought."""
    broker, answers = EmbeddedBroker(), []
    port = broker.worker("w", 1)
    shutdown = Shutdown(port)
    context = SlotContext(
        worker_id="w",
        port=port,
        shutdown=shutdown,
        states=ClientStates(),
        on_turn=answers.append,
    )
    service = AggregatorService(
        RunContext(EXPERIMENT, folder, run_id="run", initial=initial), broker.aggregator()
    )
    ends: list[BaseException] = []

    def work() -> None:
        try:
            Slot(context, lambda plan: trainer).run()  # type: ignore[arg-type,return-value]
        except BaseException as error:
            ends.append(error)
            service.stop()

    thread = threading.Thread(target=work)
    thread.start()
    outcome = service.run()
    shutdown.stop()
    thread.join()
    assert not ends
    return outcome, answers


@pytest.mark.slow
@pytest.mark.parametrize("code", RAISED.values(), ids=RAISED)
@pytest.mark.parametrize("initial", [WEIGHTS, None], ids=["training", "first weights"])
def test_what_a_training_raises_costs_one_turn(
    tmp_path: Path,
    code: Callable[[], None],
    initial: Tensors | None,
    said: list[str],
) -> None:
    # Given a worker whose user's code raises this once
    # When a run goes to its end
    outcome, answers = federation(tmp_path, UsersTrainer(code), initial)
    # Then it has one failure, said in one line that anything can print
    assert outcome == "finished"
    (failed,) = [answer for answer in answers if isinstance(answer, ClientFailed)]
    assert 0 < len(failed.reason) <= 2000
    for line in (failed.reason, *"\n".join(said).split("\n")):  # a traceback has several lines
        assert line.isprintable()
        line.encode("ascii")
    assert Ledger(tmp_path).count("updates WHERE turn > 0 AND disposition = 'counted'") == 4


@pytest.mark.slow
@pytest.mark.parametrize("metrics", MEASURED.values(), ids=MEASURED)
def test_metrics_that_are_no_numbers_fail_their_turn(tmp_path: Path, metrics: Any) -> None:
    outcome, answers = federation(tmp_path, UsersTrainer(None, metrics), WEIGHTS)
    assert outcome == "finished"
    assert len([answer for answer in answers if isinstance(answer, ClientFailed)]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("metrics", TAKEN.values(), ids=TAKEN)
def test_metrics_of_odd_names_and_types_travel(tmp_path: Path, metrics: Any) -> None:
    outcome, answers = federation(tmp_path, UsersTrainer(None, metrics), WEIGHTS)
    assert outcome == "finished"
    assert not [answer for answer in answers if isinstance(answer, ClientFailed)]
    assert len(answers[0].metrics) == len(metrics)


def evaluate(trainer: UsersTrainer, stay: bool) -> tuple[list[Evaluation], list[str]]:
    """What an evaluator of three versions sends and says; ends with the third. Raises: as it."""
    broker, sent, said = EmbeddedBroker(), [], []
    leader = broker.aggregator()
    leader.lead(1)
    port = broker.worker("e", 0)
    tables = {"task": {"name": "digits-lr"}, "evaluation": {"every_updates": 1}}
    plan = Plan.of(Experiment.model_validate(tables), "delta")

    def publish(version: int) -> None:
        model = GlobalModel(
            run=RUN, version=version, updates=version, plan=plan, tensors=dict(WEIGHTS)
        )
        leader.publish_model(Envelope.of(model))

    def on_evaluation(evaluation: Evaluation) -> None:
        sent.append(evaluation)
        step(evaluation.version)

    def step(version: int) -> None:
        if version < 3:
            publish(version + 1)
        else:
            service.stop()

    class Heard(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            said.append(line := record.getMessage())
            if "was not evaluated" in line:
                step(int(line.split()[1]))

    service = EvaluatorService(
        *(port, "e"),
        stay=stay,
        on_evaluation=on_evaluation,
        make_trainer=lambda plan: trainer,  # type: ignore[arg-type,return-value]
    )
    publish(1)
    heard, logger = Heard(), logging.getLogger("fluffle.worker.services")
    logger.addHandler(heard)
    logger.setLevel(logging.INFO)
    try:
        service.run()
    finally:
        logger.removeHandler(heard)
        logger.setLevel(logging.NOTSET)
    # The aggregator hears of each failure, too.
    with broker.changed:
        received = [one.message() for one in iter(broker.take_event, None)]
    events = [one for one in received if isinstance(one, Event)]
    failed = [
        f"version {one.version} was not evaluated: {one.reason}" for one in events if one.reason
    ]
    assert failed == [line for line in said if "was not evaluated" in line]
    return sent, said


@pytest.mark.parametrize(
    "code", [c for n, c in RAISED.items() if "Keyboard" not in n], ids=lambda c: ""
)
def test_what_an_evaluation_raises_costs_one_evaluation_of_who_stays(
    code: Callable[[], None],
) -> None:
    sent, said = evaluate(UsersTrainer(code), stay=True)
    assert [evaluation.version for evaluation in sent] == [2, 3]
    (line,) = [line for line in said if "version 1 was not evaluated" in line]
    assert line.isprintable()


@pytest.mark.parametrize("metrics", MEASURED.values(), ids=MEASURED)
def test_an_evaluator_outlives_metrics_that_are_no_numbers(metrics: Any) -> None:
    # All cases have one run, for which a process names a left-out metric only once.
    evaluations._say_left_out.cache_clear()
    sent, said = evaluate(UsersTrainer(None, metrics), stay=True)
    assert [evaluation.version for evaluation in sent][-2:] == [2, 3]
    told = ("version 1 was not evaluated", "evaluations leave out these metrics")
    assert len([line for line in said if line.startswith(told)]) == 1


def test_an_evaluator_that_never_could_says_so_and_ends_and_a_person_stops_any() -> None:
    with pytest.raises(UserError, match="no such thing"):
        evaluate(UsersTrainer(throw(UserError("no such thing"))), stay=False)
    with pytest.raises(KeyboardInterrupt):
        evaluate(UsersTrainer(throw(KeyboardInterrupt())), stay=True)


@pytest.mark.parametrize("code", RAISED.values(), ids=RAISED)
def test_what_a_training_raises_costs_a_site_that_stays_one_version(
    code: Callable[[], None],
    said: list[str],
) -> None:
    # Given a site whose user's code raises this once
    broker, sent = EmbeddedBroker(), []
    leader = broker.aggregator()
    leader.lead(1)
    tables = {
        "task": {"name": "digits-lr"},
        "participation": {"residents": ["lab-3"], "identity": "none"},
    }
    plan = Plan.of(Experiment.model_validate(tables), "delta")

    def publish(version: int) -> None:
        model = GlobalModel(run=RUN, version=version, plan=plan, tensors=dict(WEIGHTS))
        leader.publish_model(Envelope.of(model))

    def on_turn(answer: Any) -> None:
        sent.append(answer)
        if len(sent) == 1:
            publish(2)
        else:
            service.stop()

    trainer = UsersTrainer(code)
    service = SiteService(
        *(Gate(broker.worker("lab-3", 0)), "lab-3"),
        stay=True,
        on_turn=on_turn,
        launches=in_process(open_task=load_task, make_trainer=lambda plan: trainer),
    )
    ends: list[BaseException] = []

    def reside() -> None:
        try:
            service.run()
        except BaseException as error:
            ends.append(error)

    # When two versions come, and it is in a thread: nobody presses Ctrl-C there
    publish(1)
    thread = threading.Thread(target=reside)
    with noting_failures():  # shows the traceback, also if another test has shown it
        thread.start()
        thread.join(60)
    # Then it has failed at the first and trained the second, and nothing but its kind was told
    assert not ends
    assert [type(answer) for answer in sent] == [ClientFailed, ClientUpdate]
    assert sent[0].reason.endswith(" at the site; the site's log has the details")
    (traceback,) = [text for text in said if text.startswith("An error in your code:")]
    said.remove(traceback)
    assert all(line.isprintable() for line in [*said, *traceback.split("\n")])


def test_a_turn_that_fails_for_a_reason_without_text_is_told_as_its_kind() -> None:
    assert describe(Silent()) == "Silent: (Fluffle could not read the error's text)"
    assert describe(ValueError("a\udcffb\nc")) == "ValueError: a\\udcffb c"
    assert describe(UserError("mend it")) == "mend it"
    assert len(describe(ValueError("\ud800" * 5000))) == 2000
    with pytest.raises(KeyboardInterrupt):
        reraise_if_fatal(KeyboardInterrupt())
