"""Tracing of turns across processes (W3C Trace Context). Tracing is off by default.

``Span`` and ``Tracing`` in this module do nothing, and OpenTelemetry is not imported. To record
spans, Fluffle uses subclasses of these two classes (``fluffle.broker.spans``).

With tracing, a message names its span in two headers::

    traceparent    00-<trace id>-<span id>-<flags>, as in W3C Trace Context
    trace_sent_us  the time of sending: microseconds since 1970, by the sender's clock

Headers are not trusted: an invalid ``traceparent`` is ignored, and no decision depends on the two
headers.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Self
from urllib.parse import urlsplit

from fluffle.base.errors import UserError, printable

TRACEPARENT = "traceparent"
SENT_US = "trace_sent_us"

_ENDPOINTS = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
_PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
_HTTP = "http/protobuf"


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


def wanted(environment: Mapping[str, str]) -> bool:
    """Returns whether OpenTelemetry's environment variables request traces."""
    disabled = environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
    none = environment.get("OTEL_TRACES_EXPORTER", "").strip() == "none"
    return bool(_first(environment, _ENDPOINTS)[0]) and not disabled and not none


def check(environment: Mapping[str, str]) -> None:
    """Raises: UserError if OpenTelemetry's variables request traces that Fluffle cannot send."""
    endpoint, named = _first(environment, _ENDPOINTS)
    exporter = environment.get("OTEL_TRACES_EXPORTER", "").strip() or "otlp"
    if exporter != "otlp":
        raise UserError(
            f"OTEL_TRACES_EXPORTER={printable(exporter, 40)} is not supported: use otlp or none"
        )
    protocol, variable = _first(environment, _PROTOCOLS)
    if protocol not in ("", _HTTP):
        raise UserError(
            f"{variable}={printable(protocol, 40)} is not supported: use {_HTTP} (usually port "
            "4318)"
        )
    try:
        parts = urlsplit(endpoint)
        fine = parts.scheme in ("http", "https") and bool(parts.hostname)
    except ValueError:
        fine = False
    if not fine:
        raise UserError(f"{named} is not the URL of a collector, such as http://127.0.0.1:4318")


@contextmanager
def traced(
    role: str, instance: str, environment: Mapping[str, str] = os.environ
) -> Iterator[Tracing]:
    """Inside this context, the service's spans are sent to the trace collector that is set in the
    environment variables.

    Raises: UserError before the start if the spans cannot be sent.
    """
    if not wanted(environment):
        yield OFF
        return
    check(environment)
    try:
        from fluffle.broker.spans import recording
    except ImportError as error:
        raise UserError(
            f"OTEL_EXPORTER_OTLP_ENDPOINT is set, but OpenTelemetry is not installed ({error}): "
            "pip install 'fluffle[traces]', or unset the variable"
        ) from error

    with recording(f"fluffle-{role}", instance) as tracing:
        yield tracing


def _first(environment: Mapping[str, str], names: tuple[str, ...]) -> tuple[str, str]:
    """Returns the value and the name of the first of these variables that is set."""
    return next(((v, n) for n in names if (v := environment.get(n, "").strip())), ("", ""))
