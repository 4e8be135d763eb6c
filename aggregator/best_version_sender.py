"""Sends a run's best version to its sites.

The best version is known only after the last one was measured. So the leader then publishes the
last version once more, with the best one beside it.
"""

import logging
from collections.abc import Callable

from fluffle.aggregator.ledger.facts.result import ends_with_best
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.base import model_of
from fluffle.broker import Envelope
from fluffle.schemas import GlobalModel, Tensors, UserError
from fluffle.schemas.codec import MAX_TENSORS
from fluffle.schemas.tensors import model_groups
from fluffle.schemas.wire.headers import (
    BEST_FOLLOWS,
    BEST_IS_RESULT,
    BEST_TENSORS,
    BEST_VERSION,
    FAILED,
)

_log = logging.getLogger(__name__)


def headers_of_last(ledger: LedgerReader) -> dict[str, int | str]:
    """Returns the headers that tell sites what follows the last version."""
    if not (ledger.best() or ledger.has_site_results()):
        return {}
    return {BEST_FOLLOWS: 1, **({BEST_IS_RESULT: 1} if ends_with_best(ledger) else {})}


def publish_best(
    ledger: LedgerReader, last: Envelope, publish: Callable[[Envelope], None], status: str
) -> None:
    """last: the newest message with the last version. status: how the run ends."""
    model = last.content
    if not isinstance(model, GlobalModel):
        return
    others = {name: one for name, one in last.headers.items() if name != BEST_IS_RESULT}
    others |= {FAILED: 1} if status == "failed" else {}
    if (best := ledger.best()) is None:
        if BEST_FOLLOWS in last.headers:  # the sites wait
            again = model.model_copy(update={"attempt": model.attempt + 1})
            headers = {name: one for name, one in others.items() if name != BEST_FOLLOWS}
            publish(Envelope.of(again, {**headers, **again.headers()}))
        return
    version, file = best

    def publish_with(weights: Tensors) -> None:
        tensors = model.tensors | {BEST_TENSORS + name: array for name, array in weights.items()}
        if len(tensors) > MAX_TENSORS:
            raise UserError(f"both versions have more than {MAX_TENSORS:,} tensors")
        again = model.model_copy(update={"attempt": model.attempt + 1, "tensors": tensors})
        headers = {**others, **again.headers(), BEST_VERSION: version}
        if weights and status == "finished" and ends_with_best(ledger):
            headers[BEST_IS_RESULT] = 1
        publish(Envelope.of(again, headers))

    if version != model.version:
        try:
            publish_with(model_groups(model_of(ledger.store.read(file))))
            return
        except (UserError, OSError) as error:
            _log.warning(f"the sites get only the last version, and not the best: {error}")
    publish_with({})
