"""Counts the counted updates whose training began without the client's state."""

from dataclasses import dataclass

from fluffle.aggregator.ledger.reader import LedgerReader

_COUNTS = """
SELECT json_extract(facts, '$.lost_state'), COUNT(*)
FROM optional_facts JOIN updates USING (update_id)
WHERE version > 0 AND json_valid(facts) GROUP BY 1
"""


@dataclass(frozen=True)
class LostStates:
    """The numbers of updates for each value of the fact ``lost_state``."""

    certainly: int
    perhaps: int

    def certain_text(self) -> str:
        """Returns a sentence about the certain losses; "" if there are none."""
        return (
            f"{_updates(self.certainly)} trained without the client's state, so the result differs "
            "from that of the method. The aggregator's log names the workers"
        ) * bool(self.certainly)

    def possible_text(self) -> str:
        """Returns a sentence about the possible losses; "" if there are none."""
        return (
            f"{_updates(self.perhaps)} trained by workers before 0.7.0 from a state that another "
            "worker had made. Unless all workers had the same --state folder, this state was lost"
        ) * bool(self.perhaps)


def lost_states(ledger: LedgerReader) -> LostStates | None:
    """Returns the run's lost states; None if there are none."""
    counts = dict(ledger.query(_COUNTS)) if ledger.has_optional_facts() else {}
    lost = LostStates(counts.get("certainly", 0), counts.get("perhaps", 0))
    return lost if lost.certainly or lost.perhaps else None


def _updates(count: int) -> str:
    return "1 counted update was" if count == 1 else f"{count:,} counted updates were"
