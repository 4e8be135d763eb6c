"""Makes the message that brings the newest version to workers, sites and evaluators."""

from fluffle.aggregator.coordinator.effects import Publish
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.coordinator.version_attempts import Attempts
from fluffle.aggregator.strategies.base import broadcast_of
from fluffle.schemas import GlobalModel, Tensors
from fluffle.schemas.tables.aggregation import CustomParameters
from fluffle.schemas.tensors import copy_tensors


class ModelPublisher:
    """Makes each ``Publish``, and counts the attempts at the newest version."""

    def __init__(self, run: RunState, attempt: int) -> None:
        self._run = run
        self.attempts = Attempts(attempt)

    def start_version(self) -> None:
        """Count the attempts from 0 again."""
        self.attempts = Attempts()

    def publish(self, final: bool = False) -> Publish:
        """Returns the effect that publishes the newest version in its present attempt."""
        tensors = broadcast_of(self._run.strategy, self._run.buffer.state)
        if isinstance(self._run.experiment.aggregation, CustomParameters):
            # A user's strategy may change its arrays while clients of this process train on them.
            tensors = copy_tensors(tensors)
        return self._with_tensors(tensors, final)

    def publish_final(self) -> Publish:
        """Returns the effect that publishes the last version as a new attempt."""
        self.attempts.number += 1
        return self.publish(final=True)

    def request_weights(self) -> Publish:
        """Returns the effect that asks the evaluator for version 0: a model without tensors."""
        request = self._with_tensors({})
        self.attempts.number += 1  # makes version 0 newer than this request
        return request

    def _with_tensors(self, tensors: Tensors, final: bool = False) -> Publish:
        run = self._run
        sites = run.experiment.residents if run.plan.keeps_with_server else ()
        states = [run.turns.state_of(site) or "" for site in sites]
        return Publish(
            GlobalModel(
                run=run.stamp,
                version=run.version,
                attempt=self.attempts.number,
                final=final,
                updates=self._published_updates,
                plan=run.plan,
                site_states=",".join(states) if states else None,
                tensors=tensors,
            )
        )

    @property
    def _published_updates(self) -> int:
        """How many updates have counted so far. Workers receive this number with the model. If the
        real number is secret, workers receive the expected number.
        """
        run = self._run
        if not run.experiment.samples_secretly:
            return run.updates
        rate = run.experiment.participation.sampling_rate
        clients = run.experiment.task.clients
        return round(run.version * rate * clients)
