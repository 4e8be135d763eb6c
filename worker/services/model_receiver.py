"""Receives models. Messages that are not models are reported in the log and to the aggregator."""

import logging
import threading
from collections.abc import Iterator
from typing import NamedTuple

from fluffle.broker import Envelope, WorkerPort
from fluffle.broker.transport import refusal_of
from fluffle.schemas import DecodeError, Event, GlobalModel
from fluffle.schemas.decoded_headers import ModelHeaders
from fluffle.schemas.messages import ModelNotice, RunStamp, model_order

_log = logging.getLogger(__name__)

#: At this interval, in seconds, a service checks whether to stop.
_LOOK_UP_S = 0.5


class ReceivedModel(NamedTuple):
    """A model or its notice, and the headers with which it has arrived."""

    model: GlobalModel
    headers: ModelHeaders


def iter_models(
    port: WorkerPort, worker: str, stop: threading.Event
) -> Iterator[tuple[ReceivedModel, int] | None]:
    """Yields each newer model, and the bytes that have arrived since the last one, until ``stop``
    is set. Yields None from time to time while no model arrives. A large model is only a notice:
    see ``with_weights``.

    Messages that are not models are reported to the aggregator.
    """
    newest = refused = None
    counted = 0
    while not stop.is_set():
        envelope = port.wait_notice(newest, _LOOK_UP_S)
        if envelope is None:
            yield None
        elif model := _model_in(envelope, port, worker):
            newest = model_order(envelope.headers)
            received = port.bytes_down - counted
            counted += received
            yield model, received
        elif (event := refusal_of(envelope, worker)) and event.headers != refused:
            refused = event.headers  # once for each leader
            port.emit(event)


def with_weights(
    received: ReceivedModel, port: WorkerPort, worker: str, stop: threading.Event
) -> ReceivedModel | None:
    """Returns this model if it has its weights, and otherwise what ``download`` returns."""
    model = received.model
    return download(model, port, worker, stop) if isinstance(model, ModelNotice) else received


def download(
    notice: ModelNotice, port: WorkerPort, worker: str, stop: threading.Event
) -> ReceivedModel | None:
    """Returns this model or a newer one with its weights. Returns None if ``stop`` is set first, or
    if the download is no model.
    """
    started, epoch, version, attempt = model_order(notice.headers())
    while not stop.is_set():
        if envelope := port.wait_model((started, epoch, version, attempt - 1), _LOOK_UP_S):
            return _model_in(envelope, port, worker)
    return None


def _model_in(envelope: Envelope, port: WorkerPort, worker: str) -> ReceivedModel | None:
    if envelope.mismatch is not None:  # the port has logged it
        port.forget_model(envelope)
        return None
    model = envelope.model()
    if model is None:
        port.forget_model(envelope)
        report_bad_model(port, envelope, worker)
        return None
    return ReceivedModel(model, ModelHeaders.of(envelope.headers))


def report_bad_model(port: WorkerPort, envelope: Envelope, worker: str) -> None:
    """Log why a message is not a readable model, and send the reason to the aggregator."""
    why = why_no_model(envelope)
    _log.warning(why)
    if run := RunStamp.of(envelope.headers):
        report_cannot_join(port, run, worker, why)


def report_cannot_join(port: WorkerPort, run: RunStamp, worker: str, why: str) -> None:
    """Tell the aggregator, for its log, why this worker cannot take part in the run."""
    port.emit(Envelope.of(Event(run=run, kind="unable", worker=worker, reason=why)))


def why_no_model(envelope: Envelope) -> str:
    """Returns the reason why a message from the mailbox is not a readable model, as a text for
    users.
    """
    try:
        kind = envelope.message().type
    except DecodeError as error:
        return (
            f"cannot read a model from the aggregator ({error}). If it has another release, "
            "install the same release here."
        )
    return (
        f"ignored a message of type {kind}, because it is not the model that its headers describe"
    )
