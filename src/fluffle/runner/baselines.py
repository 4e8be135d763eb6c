"""Trains the two baselines of a finished run: all data in one place, and each client alone.

Both use the run's trainer and its first weights, in this process and without a coordinator.

The pooled model has as many turns as the average client has counted updates, rounded up. With
``training.steps``, more examples do not make a turn longer, so it has a turn for every update.
"""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from fluffle.aggregator.ledger.facts.client_contributions import client_rows
from fluffle.aggregator.ledger.provenance import describe_change
from fluffle.aggregator.ledger.view import RunFacts, open_ledger, read_run_facts, read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.results.baselines import ALONE, FEDERATED, POOLED, Baseline, Baselines, Metrics
from fluffle.results.client_results import has_results_by_client, measure_clients
from fluffle.results.model_loading import SourcePaths, last_stage, plan_of_run
from fluffle.results.paper_tables import TRAINED_AS
from fluffle.runner.initial_weights import conform_to_model, has_same_initial, initial_weights
from fluffle.runner.launch import expect_run_in, with_descriptions
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.tabular.rows import Row
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.files.reading_summary import format_count
from fluffle.worker.services.turn_answers import defined_metrics, sanitise_metrics
from fluffle.worker.tasks.pooled_baseline import CannotPool, pool_clients
from fluffle.worker.tasks.registry import data_at, load_task, prepare, users_code
from fluffle.worker.training.interface import Job, Scope, TrainingResult
from fluffle.worker.training.local_baseline import plan_alone, train_alone

_log = logging.getLogger(__name__)

#: This part of the seed makes the sample of clients independent of the run's other random numbers.
_STREAM = 0x616C
_ON_ALL_EXAMPLES = (
    "The run has no results for each client, so a client alone is measured on all test examples, "
    "although it may be better on its own. For these results, the task needs test_owners(), and "
    "evaluate() of an ArrayTask needs the argument test_indices."
)


@dataclass(frozen=True)
class BaselineOptions:
    """What the user has chosen, as in ``fl.baselines``."""

    clients: int
    turns: int | None
    initial: Path | Tensors | None
    data: Path | None

    def __post_init__(self) -> None:
        counts = {"clients": self.clients, "turns": 1 if self.turns is None else self.turns}
        for name, count in counts.items():
            if not isinstance(count, int) or count < 1:
                raise UserError(f"{name} must be a whole number of 1 or more, not {count!r}")
        if self.data is not None and not self.data.exists():
            raise UserError(f"there is no data at {self.data}")


def check_has_baselines(folder: Path, wanted: BaselineOptions) -> None:
    """Raises: UserError if the run in this folder cannot get baselines."""
    with open_ledger(folder) as ledger:
        run = read_run_facts(ledger)
        needs_initial = ledger.began_with_file()
    experiment = run.experiment
    if experiment.residents:
        why = "sites have trained it, and their data are not here"
    elif experiment.task.name == "flower":
        why = "a Flower app's own code has trained it"
    elif experiment.keeps_weights:
        why = "with weights.keep, its results describe the clients' own models"
    elif experiment.task.holds_nothing_out:
        why = "a final model has no test examples"
    elif run.status != "finished":
        why = f"its status is {run.status}. Finish the run first"
    elif not run.counted:
        why = "it has counted no update"
    elif needs_initial and wanted.initial is None:
        why = "it began with given weights. Name them again with --initial, or initial= in Python"
    else:
        return
    raise UserError(f"The run in {folder} gets no baselines, because {why}.")


def train_baselines(folder: Path, wanted: BaselineOptions) -> list[Row]:
    """Train and store a run's baselines. Returns a row with the metrics of the run, and one for
    each baseline.
    """
    with open_ledger(folder) as ledger:
        run = read_run_facts(ledger)
        last_sha256 = ledger.hashes()[-1]
        trained = [row["client"] for row in client_rows(ledger) if row["updates"]]
    expect_run_in(folder)
    configure(1, run.experiment.training.engine)  # before code that may import the engine
    with plan_of_run(folder, SourcePaths(data=wanted.data)) as plan, data_at(plan.data):
        assert plan.code is not None
        context = RunContext(run.experiment, folder, code=plan.code)
        prepare(plan.task.name, lambda *progress: None, plan.code)
        check_unchanged(context, "baselines")
        start = _given_start(context, wanted.initial)
        by_client = has_results_by_client(folder)
        if plan.partition.kind == "natural" and not by_client:
            _log.warning(_ON_ALL_EXAMPLES)
        trainings = _Trainings(plan, start, run.version, by_client)
        clients = _sample(trained, wanted.clients, plan.seed)
        alone = trainings.each_alone(clients, wanted.turns or run.version)
        made = Baselines(weights_sha256=last_sha256, pooled=None, alone=alone)
        made.write(folder)  # the pooled training may take long, and be interrupted
        made.pooled = trainings.pooled(next(iter(alone)), wanted.turns or _pooled_turns(run))
    made.write(folder)
    kinds = {FEDERATED: run.of_model} | made.metrics()
    return [{"run": str(folder), TRAINED_AS: kind} | metrics for kind, metrics in kinds.items()]


def _pooled_turns(run: RunFacts) -> int:
    """Returns the turns in which one client with all examples does the work of all updates."""
    if run.experiment.training.steps:  # a turn is equally long with any number of examples
        return run.counted
    return math.ceil(run.counted / run.experiment.task.clients)


def _sample(clients: list[str], most: int, seed: int) -> list[str]:
    order = np.random.default_rng([seed, _STREAM]).permutation(len(clients))
    return [clients[place] for place in sorted(order[:most])]


def check_unchanged(run: RunContext, results: str) -> None:
    """Raises: UserError if these results would get another task or other data than the run."""
    check(run.experiment, run.code)  # reads the data, and only what was read is described
    run = with_descriptions(replace(run, description=last_stage(run.folder).data))
    if change := describe_change(run, read_run_meta(run.folder)):
        raise UserError(f"{change}, because {results} need the run's task and data.")


def _given_start(run: RunContext, initial: Path | Tensors | None) -> Tensors | None:
    """Returns the weights that the user has given."""
    if initial is None:
        return None
    if not isinstance(initial, Mapping):
        initial = initial_weights(initial, run.experiment, run.code)
    weights = conform_to_model(initial, run.experiment, run.code)
    if not has_same_initial(replace(run, initial=weights)):
        raise UserError(f"--initial: the run in {run.folder} began with other weights.")
    return weights


class _Trainings:
    """Trains and measures the baselines of one run."""

    def __init__(self, plan: Plan, start: Tensors | None, versions: int, by_client: bool) -> None:
        """by_client: whether the run has measured its model for each client."""
        evaluation = plan.evaluation.model_copy(update={"by_client": None})
        plan = plan_alone(plan).model_copy(update={"evaluation": evaluation})
        self._task = load_task(plan)
        self._trainer = make_trainer(plan)
        self._start = start or self._trainer.initial()
        self._versions = versions
        self._by_client = by_client

    def each_alone(self, clients: list[str], turns: int) -> dict[str, Baseline]:
        """Returns the baselines of the clients that do not fail. Raises: UserError if all fail."""
        found = {}
        for client in clients:
            try:
                found[client] = self._alone(client, turns)
            except UserError as error:
                if not found and client == clients[-1]:
                    raise
                _log.warning(f"The baseline of client {client} is left out: {error}")
        return found

    def _alone(self, client: str, turns: int) -> Baseline:
        _log.info(f"{ALONE}: client {client} trains {format_count(turns, 'turn')}")
        return self._measured(self._trained(client, turns), turns, [client])

    def pooled(self, client: str, turns: int) -> Baseline | None:
        """Returns the baseline of all clients; None if there is none.

        client: gets all examples. The task's code must work for this client.
        """
        _log.info(f"{POOLED}: the examples of all clients train {format_count(turns, 'turn')}")
        try:
            with pool_clients(self._task):
                result = self._trained(client, turns)
            return self._measured(result, turns, [*map(str, range(self._task.clients))])
        except CannotPool as why:
            _log.warning(f"The pooled baseline is left out, because {why}.")
        except UserError as error:
            _log.warning(f"The pooled baseline is left out: {error}")
        return None

    def _trained(self, client: str, turns: int) -> TrainingResult:
        with users_code(self._task):
            return train_alone(self._trainer, self._start, Job(client, 0), turns, self._versions)

    def _measured(self, result: TrainingResult, turns: int, clients: list[str]) -> Baseline:
        trainer = self._trainer
        scope = Scope(self._versions, state=result.state)
        with users_code(self._task):
            metrics = _finite(trainer.evaluate(result.tensors, scope)[0])
        by_client = None
        if self._by_client:
            with users_code(self._task):
                each = measure_clients(trainer, result.tensors, self._versions)
            by_client = {one: each[int(one)] for one in clients if int(one) in each}
        return Baseline(turns=turns, metrics=metrics, by_client=by_client)


def _finite(metrics: Metrics) -> Metrics:
    return defined_metrics(sanitise_metrics(metrics))
