"""Turns tracing on if OpenTelemetry's environment variables ask for it."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from urllib.parse import urlsplit

from fluffle.base.command_lines import install_command
from fluffle.base.errors import UserError, printable
from fluffle.broker.tracing import OFF, Tracing

_ENDPOINTS = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
_PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
_HTTP = "http/protobuf"


def is_tracing_enabled(environment: Mapping[str, str]) -> bool:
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
        is_url = parts.scheme in ("http", "https") and bool(parts.hostname)
    except ValueError:
        is_url = False
    if not is_url:
        raise UserError(f"{named} is not the URL of a collector, such as http://127.0.0.1:4318")


@contextmanager
def traced(
    role: str, instance: str, environment: Mapping[str, str] = os.environ
) -> Iterator[Tracing]:
    """Inside this context, the service's spans are sent to the trace collector that is set in the
    environment variables.

    Raises: UserError before the start if the spans cannot be sent.
    """
    if not is_tracing_enabled(environment):
        yield OFF
        return
    check(environment)
    try:
        from fluffle.broker.opentelemetry_spans import export_spans
    except ImportError as error:
        raise UserError(
            f"OTEL_EXPORTER_OTLP_ENDPOINT is set, but OpenTelemetry is not installed ({error}): "
            f"{install_command('traces')}, or unset the variable"
        ) from error

    with export_spans(f"fluffle-{role}", instance) as tracing:
        yield tracing


def _first(environment: Mapping[str, str], names: tuple[str, ...]) -> tuple[str, str]:
    """Returns the value and the name of the first of these variables that is set."""
    return next(((v, n) for n in names if (v := environment.get(n, "").strip())), ("", ""))
