"""Says whether transfers hold up the training of pooled workers, and whose link is the limit.

Totals alone cannot tell four links of 20 Mbit/s from a shared one of 80. But a machine's own link
gives it the same speed each time, and a shared link only when no other machine transfers. Without
this evidence, the sentences only say what was measured.
"""

from collections.abc import Mapping, Sequence

from fluffle.aggregator.ledger.facts.worker_totals import Transfers, WorkerTotals
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas import Experiment

#: Transfers hold up the training if slots train for less than this share of their time, and
#: transfers take at least half as long as the rest.
_BUSY = 0.8
#: If a turn moves fewer bytes, its transfers mostly wait for the broker, and rounding cannot help.
_TURN_BYTES = 50_000
#: A shorter run, in seconds, is mostly its start.
_WATCHED_S = 30.0
#: A link is shared if it is in demand for this share of the time, and transfers take so many times
#: as long as each machine's fastest. Own links gave 1.15, and four machines on a shared link 2.
_IN_USE = 0.5
_SLOWED = 1.5
#: A speed of this share of another is about the same.
_ALIKE = 0.8


def link_advice(ledger: LedgerReader, work: Mapping[str, WorkerTotals]) -> str:
    """Returns sentences for a run that ``transfer.bits`` would make faster; otherwise "".

    work: the totals of all updates, by worker.
    """
    timed = [one for one in work.values() if one.has_times and not one.is_site]
    slot_s = sum(one.later_slot_s for one in timed)
    train_s = sum(one.later_train_s for one in timed)
    transfers_s = sum(one.down.seconds + one.up.seconds for one in timed)
    if train_s >= _BUSY * slot_s or 2 * transfers_s < slot_s - train_s:
        return ""
    ((run_s,),) = ledger.query("SELECT TOTAL(elapsed_s) FROM versions WHERE version = 0")
    run_s = float(ledger.meta.get("elapsed_s", 0)) - run_s
    if run_s < _WATCHED_S or not _can_round(ledger.experiment):
        return ""
    ways = [one.down for one in timed], [one.up for one in timed]
    moved = sum(one.bytes for way in ways for one in way)
    if moved < _TURN_BYTES * sum(one.updates for one in timed):
        return ""
    speed = _mbit(moved / transfers_s)
    # The slots of one worker slow each other down on its own link, too.
    has_one_slot = all(stay.slots == 1 for stay in ledger.worker_stays())
    if has_one_slot and any(_is_shared(way, run_s) for way in ways):
        cause = "The centre's link seems to be the limit, because they slowed each other down."
    else:
        cause = "The limit may be the centre's link or the machines' own."
    return (
        f"Workers trained for {100 * train_s / slot_s:.0f} % of their time, and waited for "
        f"transfers. On average, {transfers_s / run_s:.1f} ran at once, each at {speed}. {cause} "
        'A run with transfer.bits = "auto" sends far fewer bytes.'
    )


def _can_round(experiment: Experiment) -> bool:
    """Returns whether the run lacks ``transfer.bits``, and could have it."""
    sends_weights = experiment.aggregation.strategy == "fedasync"
    return not (experiment.bits or experiment.participation.lora_ranks or sends_weights)


def _is_shared(way: Sequence[Transfers], run_s: float) -> bool:
    """Returns whether the machines' transfers in one direction have slowed each other down."""
    measured = [one for one in way if one.fastest]
    took_s = sum(one.seconds for one in measured)
    alone_s = sum(one.bytes / one.fastest for one in measured)
    if len(measured) < 2 or took_s < max(_IN_USE * run_s, _SLOWED * alone_s):
        return False
    # A shared link carries no more for all machines together than for one alone.
    together = sum(one.bytes for one in measured) / run_s
    return max(one.fastest for one in measured) >= _ALIKE * together


def _mbit(bytes_per_s: float) -> str:
    mbit = 8 * bytes_per_s / 1e6
    return f"{mbit:,.{1 if mbit < 10 else 0}f} Mbit/s"
