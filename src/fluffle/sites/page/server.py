"""The web server of the site's page.

The page can approve code. So each request for the site's contents needs the secret from the site's
folder, and must not come from another origin. The secret is in a header and not in a cookie, which
the browser would also send to all other ports of this machine.
"""

from __future__ import annotations

import hmac
from pathlib import Path

from pydantic import ValidationError
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fluffle.base.errors import UserError, describe
from fluffle.base.key_file import private_key
from fluffle.base.local_server import LocalServer
from fluffle.base.outputs import trying_to
from fluffle.sites.folder import PAGE_KEY
from fluffle.sites.page.answers import Question, answer, overview

_FILES = {
    "/": "sites/page/page.html",
    "/page.js": "sites/page/page.js",
    "/page.css": "sites/page/page.css",
    "/live.css": "monitor/live/page.css",
}


class SiteServer(LocalServer):
    """Serves the page of one site, on loopback."""

    def __init__(self, folder: Path, port: int) -> None:
        """Raises: UserError."""
        self._folder = folder
        with trying_to(f"store a key in {folder / PAGE_KEY}"):
            self._secret = private_key(folder / PAGE_KEY).hex()
        super().__init__(_FILES, [Route("/site", self._site, methods=["GET", "POST"])], port)
        #: A browser does not send the part after #.
        self.link = f"{self.url}/#{self._secret}"

    async def _site(self, request: Request) -> Response:
        if refusal := self._refusal(request):
            return JSONResponse({"error": refusal}, 403)
        try:
            if request.method != "POST":
                return JSONResponse(await run_in_threadpool(overview, self._folder))
            question = Question.model_validate_json(await request.body())
            return JSONResponse(await run_in_threadpool(answer, self._folder, question))
        except ValidationError as error:
            first = error.errors()[0]
            return JSONResponse({"error": ": ".join([*map(str, first["loc"]), first["msg"]])}, 400)
        except (UserError, OSError) as error:
            return JSONResponse({"error": describe(error)}, 400)

    def _refusal(self, request: Request) -> str:
        headers = request.headers
        own = f"http://{headers['host']}"  # an SSH tunnel may have another port
        # Browsers name no origin for a GET from the page itself.
        if headers.get("origin", "" if request.method == "POST" else own) != own:
            return "This request does not come from the site's page."
        given = headers.get("authorization", "").encode()
        if not hmac.compare_digest(given, f"Bearer {self._secret}".encode()):
            return "Open the whole link that fluffle site page has printed. It contains a secret."
        return ""
