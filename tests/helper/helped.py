"""A helper of secure aggregation on an embedded broker, and an aggregator that asks it."""

from pathlib import Path
from typing import Any

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.helper.service import HelperService
from fluffle.schemas import Experiment, Masks, Message

EXPERIMENT_TABLES: dict[str, Any] = {
    "experiment": {"name": "ward"},
    "secure_aggregation": {"min_clients": 3, "max_weight": 4},
    "admission": {"norm_factor": 0},
}
EXPERIMENT = Experiment.model_validate(EXPERIMENT_TABLES)


class Helped:
    """An aggregator's port, and a helper in this folder."""

    def __init__(self, folder: Path, experiment: Experiment = EXPERIMENT) -> None:
        self.broker = EmbeddedBroker()
        self.port = self.broker.aggregator()
        self.port.lead(0.0)
        self.helper = HelperService(experiment, self.broker.helper(), folder)

    def ask(self, request: Message) -> Masks | None:
        self.port.ask_helper(Envelope.of(request))
        assert self.helper.pump(1.0)
        answer = self.port.receive_masks(0.0)
        message = answer.message() if answer else None
        assert message is None or isinstance(message, Masks)
        return message
