"""What of a broker's refusals a person has to mend, and what ends by itself."""

import pytest
from pika import URLParameters
from pika.exceptions import (
    ConnectionClosedByBroker,
    IncompatibleProtocolError,
    ProbableAccessDeniedError,
)

from fluffle.broker.rabbitmq.amqp.error_messages import describe, refusal_of


def closed(code: int, text: str) -> ProbableAccessDeniedError:
    """As pika tells of a connection that ends when a virtual host was asked for."""
    return ProbableAccessDeniedError(repr(ConnectionClosedByBroker(code, text)))


def test_a_virtual_host_that_is_not_there_is_for_a_person() -> None:
    refusal = refusal_of(closed(530, "NOT_ALLOWED - vhost nowhere not found"), "there", None)
    assert "may not use this virtual host" in str(refusal)


@pytest.mark.parametrize(
    ("code", "text"),
    [
        (
            530,
            "NOT_ALLOWED - connection refused for user 'a': user connection limit (4) is reached",
        ),
        (541, "INTERNAL_ERROR - access to vhost '/' refused for user 'a': vhost '/' is down"),
    ],
)
def test_connections_that_have_not_ended_yet_and_hosts_that_start_are_waited_for(
    code: int, text: str
) -> None:
    error = closed(code, text)
    assert refusal_of(error, "there", None) is None
    assert text in describe(error)


@pytest.mark.parametrize(
    ("scheme", "says"), [("amqps", "needs a client certificate"), ("amqp", "may need TLS")]
)
def test_a_reset_without_an_alert_is_explained_by_the_scheme(scheme, says):
    error = IncompatibleProtocolError("StreamLostError: ConnectionResetError(104)")
    assert says in describe(error, URLParameters(f"{scheme}://localhost"))
