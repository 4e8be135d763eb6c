"""Spans with OpenTelemetry (the extra ``traces``), sent in batches by a separate thread.

Fluffle never waits for a collector. Up to 2,048 spans are queued in memory, and further ones are
lost. If spans cannot be sent, the first problem is logged in one line. Before a process ends, it
waits at most a few seconds for unsent spans.

The standard variables configure the target (``OTEL_EXPORTER_OTLP_…``), the share of traced turns
(``OTEL_TRACES_SAMPLER``) and the name (``OTEL_SERVICE_NAME``).
"""

import logging
import secrets
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import version
from typing import Any

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from fluffle.base.errors import UserError
from fluffle.broker.tracing import NOTHING, SENT_US, TRACEPARENT, Span, Tracing
from fluffle.schemas.codec import one_line

_log = logging.getLogger(__name__)
_W3C = TraceContextTextMapPropagator()

#: How long an ending process waits for unsent spans, in seconds.
LEAVE_S = 5.0
#: If a message seems to have waited for longer than this, the sender's clock is probably wrong, and
#: the wait is not recorded.
_LONGEST_WAIT_NS = 7 * 24 * 3600 * 10**9


class RecordedSpan(Span):
    """A span that is sent to the trace collector, or a span of another process that is only used
    as a parent. ``Span`` describes the methods.
    """

    def __init__(self, tracer: trace.Tracer, span: trace.Span) -> None:
        self._tracer = tracer
        self._span = span

    def start(
        self, name: str, since_ns: int | None = None, **attributes: str | int
    ) -> RecordedSpan:
        above = trace.set_span_in_context(self._span, Context())
        begun = self._tracer.start_span(
            name, above, attributes=_prefix_attributes(attributes), start_time=since_ns
        )
        return RecordedSpan(self._tracer, begun)

    def waited(self, headers: Mapping[str, Any], queue: str, until_ns: int) -> None:
        """Record the wait in a queue as a child span. The wait is never negative, even if the
        clocks of the sender and the receiver differ.
        """
        sent_us = headers.get(SENT_US)
        if not isinstance(sent_us, int) or abs(until_ns - sent_us * 1000) > _LONGEST_WAIT_NS:
            return
        waited = self.start("wait in queue", min(sent_us * 1000, until_ns), queue=queue)
        waited._span.end(until_ns)

    def headers(self) -> dict[str, int | str]:
        carrier: dict[str, str] = {}
        _W3C.inject(carrier, trace.set_span_in_context(self._span, Context()))
        return {TRACEPARENT: carrier[TRACEPARENT], SENT_US: time.time_ns() // 1000}

    def end(self, **attributes: str | int) -> None:
        self._span.set_attributes(_prefix_attributes(attributes))
        self._span.end()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:  # only the type, because the text may reveal data
            self._span.set_status(trace.StatusCode.ERROR)
            self._span.set_attribute("error.type", type(error).__name__)
        self._span.end()


class Recording(Tracing):
    """Begins spans that are sent to the trace collector. ``Tracing`` describes the methods."""

    on = True

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    def start(self, name: str, **attributes: str | int) -> Span:
        begun = self._tracer.start_span(name, Context(), attributes=_prefix_attributes(attributes))
        return RecordedSpan(self._tracer, begun)

    def sender_of(self, headers: Mapping[str, Any]) -> Span:
        parent = headers.get(TRACEPARENT)
        if not isinstance(parent, str):
            return NOTHING
        sender = trace.get_current_span(_W3C.extract({TRACEPARENT: parent}, Context()))
        if not sender.get_span_context().is_valid:
            return NOTHING
        return RecordedSpan(self._tracer, sender)


class _FirstTrouble(logging.Handler):
    """After the setup has ended, logs the first problem that OpenTelemetry reports."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        #: The first reported problem. During the setup, it means that the settings are wrong.
        self.first = ""
        self.works = False

    def emit(self, record: logging.LogRecord) -> None:
        if not self.first:
            self.first = one_line(record.getMessage())
            if self.works:
                _log.warning(
                    f"the collector does not receive traces: {self.first}. The run continues "
                    "without traces. This message is not repeated"
                )


class _Ids(RandomIdGenerator):
    """The default ids come from Python's global generator, which has a seed during a training."""

    def generate_span_id(self) -> int:
        return 1 + secrets.randbelow(2**64 - 1)

    def generate_trace_id(self) -> int:
        return 1 + secrets.randbelow(2**128 - 1)


@contextmanager
def export_spans(service: str, instance: str) -> Iterator[Tracing]:
    """Inside this context, spans go to the collector that is set in OpenTelemetry's variables."""
    logger = logging.getLogger("opentelemetry")
    trouble = _FirstTrouble()
    propagated = logger.propagate
    logger.propagate = False
    logger.addHandler(trouble)

    def restore() -> None:
        logger.removeHandler(trouble)
        logger.propagate = propagated

    try:
        provider = TracerProvider(
            resource=_resource(service, instance), shutdown_on_exit=False, id_generator=_Ids()
        )
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        if trouble.first:
            raise ValueError(trouble.first)
    except (ValueError, OSError) as error:
        restore()
        raise UserError(f"OpenTelemetry's variables (OTEL_…) are invalid: {error}") from error
    trouble.works = True
    try:
        yield Recording(provider.get_tracer("fluffle", version("fluffle")))
    finally:
        # OpenTelemetry itself would wait for half a minute if the collector is away.
        leaving = threading.Thread(target=provider.shutdown, name="traces-leave", daemon=True)
        leaving.start()
        leaving.join(LEAVE_S)
        if not leaving.is_alive():
            restore()


def _resource(service: str, instance: str) -> Resource:
    """Returns the name of the traced service. OpenTelemetry's variables take precedence."""
    attributes = {"service.version": version("fluffle"), "service.instance.id": instance}
    resource = Resource.create(attributes)
    if str(resource.attributes[SERVICE_NAME]).startswith("unknown_service"):
        return resource.merge(Resource({SERVICE_NAME: service}))
    return resource


def _prefix_attributes(attributes: Mapping[str, str | int]) -> dict[str, str | int]:
    return {f"fluffle.{name}": value for name, value in attributes.items()}
