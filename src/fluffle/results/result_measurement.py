"""Measures a finished run's result on the test examples, if the run has not done so."""

import logging
from pathlib import Path

from fluffle.aggregator.ledger.facts.result import lacks_test, store_measured
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.results.export import has_test_examples, read_weights
from fluffle.results.model_loading import SourcePaths, last_stage, plan_of_run
from fluffle.schemas import Plan, UserError

_log = logging.getLogger(__name__)


def is_unmeasured(folder: Path) -> bool:
    """Returns whether ``measure_result`` has something to do."""
    with open_ledger(folder) as ledger:
        return lacks_test(ledger)


def measure_result(folder: Path, code: Path | None) -> None:
    """For the process that has the run's task. If the measurement fails, only log the reason."""
    if is_unmeasured(folder):
        with open_ledger(folder) as ledger:
            _measure_or_log(folder, Plan.of(ledger.experiment, "delta", code=code))


def measure_stored_result(folder: Path, places: SourcePaths) -> None:
    """As ``measure_result``, with the code and the data that the run had."""
    if is_unmeasured(folder):
        try:
            with plan_of_run(folder, places) as plan:
                _measure_or_log(folder, plan)
        except UserError as error:
            _say_why_not(error)


def _measure_or_log(folder: Path, plan: Plan) -> None:
    try:
        _measure(folder, plan)
    except (UserError, OSError) as error:
        _say_why_not(error)


def _say_why_not(error: Exception) -> None:
    _log.warning("The run's model was not measured on the test examples: %s", error)


def _measure(folder: Path, plan: Plan) -> None:
    from fluffle.worker.engines.registry import make_trainer
    from fluffle.worker.services.turn_answers import defined_metrics, sanitise_metrics
    from fluffle.worker.tasks.registry import load_task, users_code
    from fluffle.worker.training.interface import Scope

    def state_of(client: str) -> None:
        if plan.keeps_state:
            raise UserError("evaluate() reads the clients' states, and they have changed since")

    with open_ledger(folder) as ledger:
        result = read_weights(ledger)
    task = load_task(plan)
    facts = last_stage(folder).data.parts.get("test()")
    if facts is not None and not has_test_examples(task, facts):
        raise UserError("test() does not return the run's examples")
    with users_code(task):
        scope = Scope(result.version, state_of=state_of)
        metrics, _ = make_trainer(plan).evaluate(result.tensors, scope)
    with open_ledger(folder) as ledger:
        store_measured(ledger, result.version, defined_metrics(sanitise_metrics(metrics)))
