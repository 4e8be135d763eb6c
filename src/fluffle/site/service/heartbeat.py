"""Tells the aggregator of an endless run that the site is there, and how its data are."""

import time

from fluffle.schemas import Event, GlobalModel
from fluffle.site.service.context import SiteContext
from fluffle.worker.services.heartbeats import OFTEN_S


class Heartbeat:
    """The site's own thread sends it, so it ends if this thread hangs."""

    def __init__(self, site: SiteContext) -> None:
        self._site = site
        self._last: Event | None = None
        self._due = 0.0

    def send_if_due(self, model: GlobalModel) -> None:
        """Call this at any rate. model: the newest one."""
        if model.final or not model.plan.is_endless:
            return
        site = self._site
        health = None
        if site.data and site.current and site.follows_data(model.plan):
            found = site.data.health.model_copy(update=site.current.health_in(model.run.run_id))
            health = site.gate.policy.part_of(found, model.plan)
        event = Event(run=model.run, kind="heartbeat", worker=site.client, slots=1, health=health)
        is_repeated = event == self._last
        if is_repeated and time.monotonic() < self._due:
            return
        if site.gate.report_health(event, is_logged=is_repeated):
            self._last, self._due = event, time.monotonic() + OFTEN_S
