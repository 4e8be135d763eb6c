"""Lets a site join and leave runs, and tells the aggregator."""

import logging
from collections.abc import Callable

from fluffle.broker import Envelope
from fluffle.schemas import Event, GlobalModel, Message, RunStamp
from fluffle.site.service.context import SiteContext
from fluffle.site.service.participation import Participation
from fluffle.worker.services.model_receiver import ReceivedModel
from fluffle.worker.services.simulated_devices import describes_devices

_log = logging.getLogger(__name__)


class Membership:
    """Knows the run in which the site takes part. ``SiteService`` explains the arguments."""

    def __init__(
        self, site: SiteContext, stay: bool, on_turn: Callable[[Message | None], None]
    ) -> None:
        self._site = site
        self._stay = stay
        self._on_turn = on_turn
        #: The site's part in the present run; None between two runs.
        self._part: Participation | None = None
        #: The leader who was told that this site has joined.
        self._leader: RunStamp | None = None

    def part_in(self, model: GlobalModel) -> Participation | None:
        """Returns the site's part in this model's run, or None if it has none."""
        part = self._part
        return part if part and part.contribution.run_id == model.run.run_id else None

    def join(self, received: ReceivedModel) -> Participation:
        """Begin to take part in this model's run."""
        model, headers = received
        run_id = model.run.run_id
        self.end_part()
        part = self._part = Participation(self._site, run_id, headers, self._stay, self._on_turn)
        _log.info(f"admitted to run {run_id}")
        if describes_devices(model.plan):
            _log.info(
                f"run {run_id} describes simulated devices ([devices]). Sites have real "
                "devices, so this site ignores the description."
            )
        part.read_verdicts(model, headers)
        self.tell_joined(part, model.run)
        return part

    def on_model(self, received: ReceivedModel) -> None:
        """Read the model's verdicts. If the run has a new leader, join this one, too."""
        model, headers = received
        if self._part is not None:
            self._part.read_verdicts(model, headers)
        if self._leader != model.run and (part := self.part_in(model)):
            self.tell_joined(part, model.run)

    def leave(self) -> None:
        """Tell the aggregator that this site no longer takes part, and end its part."""
        if self._leader is not None:
            event = Event(run=self._leader, kind="left", worker=self._site.client)
            self._site.gate.emit(Envelope.of(event))
        self._leader = None
        self.end_part()

    def give_way(self) -> None:
        """Leave the site's name to another program. The verdicts so far were partly that one's."""
        self._leader = self._part = None

    def end_part(self) -> None:
        """Log the site's contribution, and forget it. The aggregator is not told."""
        if self._part is not None:
            self._part.count_received()
            _log.info(self._part.contribution.summary())
        self._part = None

    def tell_joined(self, part: Participation, leader: RunStamp) -> None:
        """Tell this leader that the site takes part."""
        self._leader = leader
        event = Event(run=leader, kind="joined", worker=self._site.client, slots=1)
        self._site.gate.emit(Envelope.of(event, part.loss_headers))
