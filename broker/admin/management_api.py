"""RabbitMQ's management API, for users and permissions if ``rabbitmqctl`` is not available.

https://www.rabbitmq.com/docs/http-api-reference. This module sends each change as definitions,
with the same contents as a definitions file. A repeated change therefore does no harm.
"""

import base64
import json
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import quote, unquote, urlsplit
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from fluffle.base.errors import UserError, printable
from fluffle.broker.errors import AccessRefused, BrokerUnreachable
from fluffle.broker.rabbitmq.amqp.error_messages import certificate_refused

_TIMEOUT_S = 20.0


class Management:
    """The HTTP management API of one RabbitMQ server. The API needs an administrator's login."""

    def __init__(self, url: str, password: Path | None = None, ca: Path | None = None) -> None:
        """url: http(s)://USER[:PASSWORD]@HOST:PORT, as for RabbitMQ's UI.
        password: a file with the user's password.
        ca: the trusted certificate authority, instead of the system's.
        """
        try:
            parts = urlsplit(url)
            host = parts.hostname
            port = parts.port
            user = unquote(parts.username or "")
        except ValueError:
            host = port = None
            user = ""
        if not host or parts.scheme not in ("http", "https") or not user:
            raise UserError("--api must be like https://USER@HOST:15671 or http://USER@HOST:15672")
        try:
            secret = password.read_text(encoding="utf-8").rstrip("\r\n") if password else None
            context = ssl.create_default_context(cafile=ca)
        except (OSError, UnicodeDecodeError, ssl.SSLError) as error:
            raise UserError(f"cannot read {password or ca}: {error}") from None
        secret = unquote(parts.password) if parts.password is not None else secret
        if secret is None:
            raise UserError(
                f"there is no password for the user {user!r}: add --api-password-file FILE, which "
                "names a file with the password"
            )
        bracketed = f"[{host}]" if ":" in host else host
        self.where = f"{bracketed}:{port}" if port else bracketed
        self._base = f"{parts.scheme}://{self.where}{parts.path.rstrip('/')}/api"
        self._user = user
        login = base64.b64encode(f"{user}:{secret}".encode()).decode()
        self._headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        self._open = build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open

    def take(self, definitions: Mapping[str, Any]) -> None:
        """Create the users, queues and other objects in these definitions. Existing objects are
        changed so that they match the definitions.

        Raises: AccessRefused, BrokerUnreachable, UserError.
        """
        self._ask("POST", "definitions", definitions)
        for user in definitions.get("users", ()):
            # Servers before 3.12 ignore limits in definitions.
            for name, value in user.get("limits", {}).items():
                self._ask("PUT", f"user-limits/{_part(user['name'])}/{name}", {"value": value})

    def remove_user(self, name: str) -> bool:
        """Delete a user, which ends its connections; returns False if there is no such user.

        Raises: AccessRefused, BrokerUnreachable, UserError.
        """
        return self._ask("DELETE", f"users/{_part(name)}") is not None

    def read(self, path: str) -> Any:
        """Returns the API's answer; None if the object does not exist. Raises: as ``take``."""
        text = self._ask("GET", path)
        return None if text is None else json.loads(text)

    def _ask(self, method: str, path: str, body: Any = None) -> str | None:
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"{self._base}/{path}", data, self._headers, method=method)
        try:
            with self._open(request, timeout=_TIMEOUT_S) as answer:
                return str(answer.read().decode())
        except HTTPError as error:
            if error.code == 404 and method != "POST":
                return None
            if error.code in (401, 403):
                raise AccessRefused(
                    f"the management API at {self.where} refused the user {self._user!r}: check "
                    "the name and the password, and that the user has the tag administrator"
                ) from None
            detail = printable(error.read(500).decode(errors="replace"), 300)
            raise UserError(
                f"the management API at {self.where} answered {error.code} to {method} "
                f"{path.partition('/')[0]}: {detail}"
            ) from None
        except (URLError, OSError) as error:
            why = getattr(error, "reason", error)
            if isinstance(why, ssl.SSLCertVerificationError):
                raise certificate_refused(why, f"the management API at {self.where}") from None
            raise BrokerUnreachable(
                f"the management API at {self.where} does not answer ({why}): run "
                "rabbitmq-plugins enable rabbitmq_management on the broker, and use the API's "
                "port, 15672 (https: 15671)"
            ) from None


def _part(name: str) -> str:
    return quote(name, safe="")
