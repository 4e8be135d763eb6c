"""The web server of the live page: four files and one stream of events, only on this machine.

The server uses server-sent events (https://html.spec.whatwg.org/multipage/server-sent-events.html).
No request can change anything.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from fluffle.base.local_server import ADDRESS, LocalServer
from fluffle.monitor.live.run_discovery import RunDiscovery

#: In seconds: the time between two looks at the runs, and between two events if nothing changes.
#: Without events, the page knows that it has lost this server.
_EVERY_S = 1.0
_QUIET_S = 3.0
#: How soon a stream notices that the server should end.
_NOTICE_S = 0.2
_FILES = {
    "/": "monitor/live/page.html",
    "/page.css": "monitor/live/page.css",
    "/charts.js": "monitor/live/charts.js",
    "/page.js": "monitor/live/page.js",
}


class LiveServer(LocalServer):
    """Serves the live page for these runs, on a port of this machine."""

    def __init__(self, runs: RunDiscovery, port: int, address: str = ADDRESS) -> None:
        """port: 0 for any free port. Raises: UserError if the port cannot be used.

        address: the address to listen on. Keep the default (loopback), except in a container whose
        port is published only to this machine. Requests for other host names are refused in any
        case.
        """
        self._runs = runs
        super().__init__(_FILES, [Route("/events", self._events)], port, address)

    async def _events(self, request: Request) -> Response:
        asked = request.query_params
        stream = self._changes(asked.get("run"), asked.getlist("with"))
        return StreamingResponse(stream, media_type="text/event-stream")

    async def _changes(self, label: str | None, others: list[str]) -> AsyncIterator[str]:
        """Yield an event for every change, with the full state, so missed events do not matter."""
        last = ""
        sent_at = 0.0
        while not self._server.should_exit:
            state = await run_in_threadpool(self._runs.state, label, others)
            text = json.dumps(state, allow_nan=False)
            if text != last or time.monotonic() - sent_at >= _QUIET_S:
                last = text
                sent_at = time.monotonic()
                # The page computes ages with this time, because the browser's clock may differ.
                yield f"data: {json.dumps({'now': time.time()})[:-1]}, {text[1:]}\n\n"
            until = time.monotonic() + _EVERY_S
            while time.monotonic() < until and not self._server.should_exit:
                await asyncio.sleep(_NOTICE_S)
