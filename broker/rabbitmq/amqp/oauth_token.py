"""Reads the claims of an OAuth 2 token that is used as a password. The token is a JSON Web Token
(RFC 7519).

RabbitMQ's plugin rabbitmq_auth_backend_oauth2 accepts a token as the password. This module checks
no signature and makes no decision, because only the broker can judge a token. The claims have only
one use: to explain problems before the training.

A token's scopes are the user's rights. The site ``hospital-7`` needs these, where ``%2F`` is the
virtual host::

    rabbitmq.configure:%2F/fluffle.worker.hospital-7.*
    rabbitmq.write:%2F/fluffle.worker.hospital-7.*
    rabbitmq.write:%2F/fluffle.submit
    rabbitmq.read:%2F/fluffle.worker.hospital-7.*
    rabbitmq.read:%2F/fluffle.latest-model
    rabbitmq.read:%2F/fluffle.model-parts
    rabbitmq.read:%2F/fluffle.global-model
    rabbitmq.read:%2F/fluffle.to-sites

For an ordinary worker, write ``worker-*`` instead of ``hospital-7.*``, leave out ``to-sites``, and
add ``read`` for ``fluffle.assignments`` and ``fluffle.turn-parts``. For the states of clients, add
``read`` for ``fluffle.states``, and all three rights for ``fluffle.states.worker-*``. An aggregator
needs all three rights for ``fluffle.*``.
"""

import base64
import json
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from fluffle.base.errors import UserError

#: Claims that can have the user's name. If a token has both claims, RabbitMQ 3.10 uses the second
#: one, and 4.x the first.
_NAMES = ("sub", "client_id")
#: RabbitMQ's texts for an expired token, after a request, a login or a new secret.
_OVER = ("token has expired", "credential expired")


@dataclass(frozen=True)
class Token:
    """What an access token contains: its owner and the time when it expires."""

    claims: dict[str, Any]

    @property
    def expiry_error(self) -> str:
        """An error text if the token has expired by this machine's clock; else empty."""
        expires = self.claims.get("exp")
        if not isinstance(expires, (int, float)) or expires > time.time():
            return ""
        at = datetime.fromtimestamp(expires, UTC)
        return f"its token expired at {at:%Y-%m-%d %H:%M:%S} UTC and was not renewed"

    def check(self, user: str) -> None:
        """Raises: UserError if RabbitMQ cannot accept ``user`` as the token's owner.

        RabbitMQ's setting preferred_username_claims says which claim of the token contains the
        user's name. Without this setting, or if the token lacks this claim, RabbitMQ uses one of
        ``_NAMES``. If a token has none of these claims, different releases of RabbitMQ take the
        name from different places.
        """
        named = {name: self.claims[name] for name in _NAMES if name in self.claims}
        if user not in [value for value in self.claims.values() if isinstance(value, str)]:
            says = " and ".join(f"{name} {value!r}" for name, value in named.items())
            raise UserError(
                f"the broker's URL has the user {user!r}, but the password is a token for "
                f"{says or 'no user (no sub, no client_id)'}. Write the token's user into the "
                f"URL, or request a token for {user!r}"
            )


def token_of(secret: object) -> Token | None:
    """Returns the contents of a password that is a token; None if the password is not a token."""
    parts = secret.split(".") if isinstance(secret, str) else []
    if len(parts) != 3 or not all(parts):
        return None
    try:
        head, claims = (
            json.loads(base64.urlsafe_b64decode(part + "=" * (-len(part) % 4)))
            for part in parts[:2]
        )
    except ValueError:
        return None
    is_jwt = isinstance(head, dict) and "alg" in head and isinstance(claims, dict)
    return Token(claims) if is_jwt else None


def is_expiry_error(text: str | None) -> bool:
    """Returns whether this text is RabbitMQ's error for an expired token."""
    return any(words in (text or "") for words in _OVER)
