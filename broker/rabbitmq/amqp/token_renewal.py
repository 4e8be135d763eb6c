"""Sends a new token to the broker over the open connection when the token's file changes (AMQP's
method update-secret).

    token in use ─ the file has another ─> update-secret ─┬─ accepted: nothing is interrupted
                                                          └─ refused: the broker ends the
                                                             connection, and the link reconnects
                                                             with the newest

Another program, such as a sidecar or a timer, renews the file. If a token expires without a
renewal, RabbitMQ before 4.3 keeps the connection but refuses its next requests (recent permissions
stay cached for a while). RabbitMQ 4.3 ends the connection.
"""

import pika
from pika.credentials import PlainCredentials

from fluffle.base.errors import UserError
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.credentials import Refusals
from fluffle.broker.rabbitmq.amqp.error_messages import expired_token_text
from fluffle.broker.rabbitmq.amqp.oauth_token import token_of

#: The time between two checks of the file, in seconds.
_LOOK_S = 1.0


class TokenRenewal:
    """Sends a new access token to the broker when the file with the token has changed. Does
    nothing if the connection's password is not a token. Only the I/O thread may use this object.
    """

    def __init__(self, link: Link, refusals: Refusals) -> None:
        """refusals: the refusals of the broker that were already logged."""
        self._link = link
        self._refusals = refusals

    def link_up(self) -> None:
        """If the new connection's password is a token, begin to check the token's file."""
        used = self._link.parameters.credentials
        connection = self._link.connection
        if connection is not None and token_of(getattr(used, "password", None)) is not None:
            self._schedule_check(connection, used)

    def _schedule_check(self, connection: pika.SelectConnection, used: PlainCredentials) -> None:
        self._link.later(_LOOK_S, lambda: self._check_credentials(connection, used))

    def _check_credentials(self, connection: pika.SelectConnection, used: PlainCredentials) -> None:
        """Check the file. used: the credentials that the connection has now."""
        current = self._link.connection
        if current is None or current is not connection or not self._link.is_up:
            return  # the connection has ended, and the next one has its own checks
        try:
            newest = self._link.credentials.current().credentials
        except UserError as error:
            self._refusals.say(str(error))
        else:
            # If the file has no valid token, another program may still be writing it.
            if newest.password != used.password and token_of(newest.password) is not None:
                current.update_secret(newest.password, "renewed", lambda _ok: self._refusals.over())
                used = newest
        if expiry := expired_token_text(self._link.where, used):
            self._refusals.say(expiry)
        self._schedule_check(connection, used)
