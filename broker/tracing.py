"""Tracing of turns across processes (W3C Trace Context). Tracing is off by default.

``Span`` and ``Tracing`` in this module do nothing, and OpenTelemetry is not imported. To record
spans, Fluffle uses subclasses of these two classes (``fluffle.broker.opentelemetry_spans``).

With tracing, a message names its span in two headers::

    traceparent    00-<trace id>-<span id>-<flags>, as in W3C Trace Context
    trace_sent_us  the time of sending: microseconds since 1970, by the sender's clock

Headers are not trusted: an invalid ``traceparent`` is ignored, and no decision depends on the two
headers.
"""

from collections.abc import Mapping
from typing import Any, Self

TRACEPARENT = "traceparent"
SENT_US = "trace_sent_us"


class Span:
    """A period of time in a trace, such as a ``with`` block. This base class records nothing."""

    def start(self, name: str, since_ns: int | None = None, **attributes: str | int) -> Span:
        """Begin a child span now, or at a given time (nanoseconds since 1970)."""
        return self

    def waited(self, headers: Mapping[str, Any], queue: str, until_ns: int) -> None:
        """Record a message's wait in a queue as a child span, if its sending time is known."""

    def headers(self) -> dict[str, int | str]:
        """Returns headers for a message, so that its receiver can continue this span's trace."""
        return {}

    def end(self, **attributes: str | int) -> None:
        """End the span, and add attributes that describe its result."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.end()


class Tracing:
    """Begins spans. The spans of this base class record nothing."""

    #: Whether spans are recorded.
    on = False

    def start(self, name: str, **attributes: str | int) -> Span:
        """Begin a new trace; returns its first span."""
        return NOTHING

    def sender_of(self, headers: Mapping[str, Any]) -> Span:
        """Returns the sender's span, so that it can be the parent of new spans. The message's
        headers contain the span's id. Without valid headers, returns a span that records nothing.

        The sending process ends the span itself.
        """
        return NOTHING


NOTHING = Span()
OFF = Tracing()
