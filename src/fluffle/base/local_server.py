"""A web server for a page that only this machine may open.

The server checks the Host header, so that other websites cannot read the page, even if their host
name points to this machine (DNS rebinding). The page can load nothing from elsewhere, and cannot be
framed.
"""

import socket
from collections.abc import Mapping, Sequence
from importlib.resources import files

import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from fluffle.base.errors import UserError

ADDRESS = "127.0.0.1"
HOSTS = (ADDRESS, "localhost")
#: The maximum number of open pages. Further pages get an error and can try again later.
_MAX_PAGES = 64
_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript"}
#: Headers of every response.
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class LocalServer:
    """Serves some of Fluffle's files, and further routes."""

    def __init__(
        self, served: Mapping[str, str], routes: Sequence[Route], port: int, address: str = ADDRESS
    ) -> None:
        """served: for each path of a URL, a file's path in the package.
        port: 0 for any free port. Raises: UserError if the port cannot be used.
        """
        self._served = served
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            self._socket.bind((address, port))
            self._socket.listen(_MAX_PAGES)
        except OSError as error:
            self._socket.close()
            raise UserError(
                f"cannot serve at {address}:{port} ({error.strerror}). Choose another --port."
            ) from None
        self.url = f"http://{ADDRESS}:{self._socket.getsockname()[1]}"
        routes = [*(Route(path, self._file) for path in served), *routes]
        guard = Middleware(TrustedHostMiddleware, allowed_hosts=list(HOSTS), www_redirect=False)
        app = Starlette(routes=routes, middleware=[guard])
        self._server = uvicorn.Server(
            uvicorn.Config(
                app, log_config=None, log_level="warning", access_log=False, lifespan="off",
                limit_concurrency=_MAX_PAGES, timeout_graceful_shutdown=3, server_header=False,
                headers=[*_HEADERS.items()],
            )
        )  # fmt: skip

    def serve(self) -> None:
        """Serve until Ctrl-C or a signal to stop."""
        self._server.run(sockets=[self._socket])

    def end(self) -> None:
        """Make ``serve`` return. Callable from any thread."""
        self._server.should_exit = True

    async def _file(self, request: Request) -> Response:
        name = self._served[request.url.path]
        content = files("fluffle").joinpath(name).read_bytes()
        return Response(content, media_type=_TYPES[name.rpartition(".")[2]])
