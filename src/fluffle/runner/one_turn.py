"""One turn of one client in the calling thread, for a debugger or a profiler."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from fluffle.aggregator.coordinator.turn_orders import with_orders
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.strategies.base import broadcast_of, default_algorithm
from fluffle.aggregator.strategies.extras import Order, exchanges_extras
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.base.errors import origin_of
from fluffle.runner.launch import prepare_run
from fluffle.runner.placement import Placement
from fluffle.schemas import (
    Assignment,
    ClientUpdate,
    Experiment,
    GlobalModel,
    Plan,
    Tensors,
    UserError,
)
from fluffle.schemas.messages import RunStamp, assignment_id
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.services.submodel_training import train_turn
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.services.turn_answers import make_update
from fluffle.worker.services.unchanged_weights import warn_if_unchanged, why_unchanged
from fluffle.worker.tasks.registry import set_local_task

_RUN = RunStamp(run_id="one-turn", run_started=0, epoch=1)


def one_turn(
    experiment: Experiment, code: Path, client: str, initial: Path | Tensors | None = None
) -> ClientUpdate:
    """Train this client once from version 0; returns its update. Nothing is stored.

    Raises: UserError; an error of the user's code as it is, so that a debugger finds its frames.
    """
    clients = experiment.task.clients
    if not (client.isascii() and client.isdecimal() and int(client) < clients):
        known = f"Choose one from 0 to {clients - 1}" if clients else "Set task.clients"
        raise UserError(f"The experiment has no simulated client {client!r}. {known}.")
    try:
        set_local_task()
        with TemporaryDirectory() as folder:
            run = RunContext(experiment, Path(folder), code=code)
            run, _ = prepare_run(run, Placement(slots=1), lambda *progress: None, initial)
        # Masks need a helper, and they would hide the values that the user wants to see.
        unmasked = run.experiment.model_copy(update={"secure_aggregation": None})
        return _train(replace(run, experiment=unmasked), str(int(client)))
    except UserError as error:
        origin = origin_of(error)
        if origin is None:
            raise
    raise origin


def _train(run: RunContext, client: str) -> ClientUpdate:
    strategy = make_strategy(run.experiment, run.code)
    extras = exchanges_extras(strategy)
    plan = Plan.of(
        run.experiment, strategy.sends, default_algorithm(strategy), code=run.code, extras=extras
    )
    trainer = make_trainer(plan)
    state = strategy.init(run.initial or trainer.initial())
    model = GlobalModel(run=_RUN, version=0, plan=plan, tensors=broadcast_of(strategy, state))
    name = assignment_id(_RUN.run_id, 1, client)
    turn = Assignment(run=_RUN, assignment_id=name, client=client, turn=1, version=0)
    for_client = getattr(strategy, "for_client", None)
    order = (for_client and for_client(state, client)) or Order()
    (turn,) = with_orders([turn], lambda _: order, run.experiment, state)
    step = TrainClient(turn, model)
    trained = train_turn(trainer, step, {})
    noise = step.job({}).streams(plan.seed).generator("noise")
    warn_if_unchanged(step, why_unchanged(step, trained))
    return make_update(step, trained, {}, {"worker": "main"}, lambda: noise)[0]
