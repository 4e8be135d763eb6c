"""The web server of the site's page.

The page can approve code. So each request for the site's contents needs a secret, and must not come
from another origin. The secret is in a header and not in a cookie, which the browser would also
send to all other ports of this machine.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from pydantic import ValidationError
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fluffle.base.errors import UserError, describe
from fluffle.base.local_server import ADDRESS, LocalServer
from fluffle.site.page.authentication import Access
from fluffle.site.page.endpoints import Question, answer, page_state
from fluffle.site.studies.named_paths import BadPath

_FILES = {
    "/": "site/page/page.html",
    "/page.js": "site/page/page.js",
    "/page.css": "site/page/page.css",
    "/live.css": "monitor/live/page.css",
}
_NO_ACCESS = (
    "Open the whole link that fluffle site page has printed. A link works only once, in one tab "
    "and for 12 hours. For the next one, run: fluffle site page FOLDER --link"
)


class SiteServer(LocalServer):
    """Serves the page of one site."""

    def __init__(self, folder: Path, port: int, address: str = ADDRESS) -> None:
        self._folder = folder
        self._access = Access(folder)
        routes = [
            Route("/site", partial(_guarded, self._site), methods=["GET", "POST"]),
            Route("/token", partial(_guarded, self._token), methods=["POST"]),
        ]
        super().__init__(_FILES, routes, port, address)
        # A browser may have opened the last link while no server has exchanged it.
        self._access.renew_link()
        self.link = self._access.link(self.url)

    async def _token(self, request: Request) -> Response:
        if token := self._access.exchange(_secret_of(request)):
            return JSONResponse({"token": token})
        return JSONResponse({"error": _NO_ACCESS}, 403)

    async def _site(self, request: Request) -> Response:
        if not self._access.allows(_secret_of(request)):
            return JSONResponse({"error": _NO_ACCESS}, 403)
        if request.method != "POST":
            chosen = [request.query_params.get(name, "") for name in ("sha256", "federation")]
            return JSONResponse(await run_in_threadpool(page_state, self._folder, *chosen))
        question = Question.model_validate_json(await request.body())
        return JSONResponse(await run_in_threadpool(answer, self._folder, question))


async def _guarded(respond: Callable[[Request], Awaitable[Response]], request: Request) -> Response:
    """Refuse other origins, and turn errors into answers."""
    own = f"http://{request.headers['host']}"  # an SSH tunnel may have another port
    # Browsers name no origin for a GET from the page itself.
    if request.headers.get("origin", "" if request.method == "POST" else own) != own:
        return JSONResponse({"error": "This request does not come from the site's page."}, 403)
    try:
        return await respond(request)
    except ValidationError as error:
        first = error.errors()[0]
        return JSONResponse({"error": ": ".join([*map(str, first["loc"]), first["msg"]])}, 400)
    except BadPath as error:
        line = describe(error)
        return JSONResponse({"error": line, "bad_paths": {error.named: line}}, 400)
    except (UserError, OSError) as error:
        return JSONResponse({"error": describe(error)}, 400)


def _secret_of(request: Request) -> str:
    return request.headers.get("authorization", "").removeprefix("Bearer ")
