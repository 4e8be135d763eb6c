"""Makes the message that brings the newest version to workers, sites and evaluators."""

from collections.abc import Iterator

from fluffle.aggregator.coordinator.effects import Publish
from fluffle.aggregator.coordinator.state import Run
from fluffle.aggregator.strategies.base import broadcast_of
from fluffle.schemas import GlobalModel, Tensors
from fluffle.schemas.tables.aggregation import CustomParameters
from fluffle.schemas.tensors import copy_tensors

#: After this number of deadlines without a new version, the sites are asked to train again, even if
#: some have answered. The broker may have dead-lettered the missing updates.
ASK_AGAIN = 8


def publish(run: Run, final: bool = False) -> Publish:
    """Returns the effect that publishes the newest version in its present attempt."""
    tensors = broadcast_of(run.strategy, run.buffer.state)
    if isinstance(run.experiment.aggregation, CustomParameters):
        # A user's strategy may change its arrays while clients of this process train on them.
        tensors = copy_tensors(tensors)
    return _with_tensors(run, tensors, final)


def publish_final(run: Run) -> Publish:
    """Returns the effect that publishes the last version as a new attempt."""
    run.round.attempt += 1
    return publish(run, final=True)


def request_weights(run: Run) -> Publish:
    """Returns the effect that asks the evaluator for version 0: a model without tensors."""
    request = _with_tensors(run, {})
    run.round.attempt += 1  # makes version 0 newer than this request
    return request


def miss_deadline(run: Run) -> Iterator[Publish]:
    """Note a deadline without a version, and publish the model again if that is due."""
    run.round.missed_deadlines += 1
    missed = run.round.missed_deadlines
    # Publish at 1, 2, 4, 8, …: a mailbox may have lost the model, but must not be flooded.
    if missed.bit_count() > 1:
        return
    # A new attempt costs a training at each site whose update still travels.
    if not run.buffer.size or run.round.has_site_failed or missed >= ASK_AGAIN:
        run.round.attempt += 1
    run.round.has_site_failed = False
    yield publish(run)


def _with_tensors(run: Run, tensors: Tensors, final: bool = False) -> Publish:
    sites = run.experiment.residents if run.plan.keeps_with_server else ()
    states = [run.turns.state_of(site) or "" for site in sites]
    return Publish(
        GlobalModel(
            run=run.stamp,
            version=run.version,
            attempt=run.round.attempt,
            final=final,
            updates=_published_updates(run),
            plan=run.plan,
            site_states=",".join(states) if states else None,
            tensors=tensors,
        )
    )


def _published_updates(run: Run) -> int:
    """Returns how many updates have counted, or the expected number if the real one is secret."""
    if not run.experiment.samples_secretly:
        return run.updates
    rate = run.experiment.participation.sampling_rate
    return round(run.version * rate * run.experiment.task.clients)
