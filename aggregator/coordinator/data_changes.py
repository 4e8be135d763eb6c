"""Knows whose data have changed during a run, and which versions can still be compared.

A site or an evaluator names the *edition* of its rows. After a new edition, earlier versions have
learnt from other rows, or were measured on others. So the search for the best version and
``patience`` begin again.
"""

from collections.abc import Iterator, Sequence

from fluffle.aggregator.coordinator.effects import RecordNewData, ResumeState, UpdateRecord
from fluffle.schemas import ClientUpdate

#: The source of all evaluators. Unlike a site's editions, theirs do not begin with 0.
OF_EVALUATOR = "rows:evaluator"


class DataChanges:
    """The newest edition that each *source* has named: a site's updates, its events, its results,
    or an evaluator. They are kept apart, because messages in different queues overtake each other.
    """

    def __init__(self, checkpoint: ResumeState, known: Sequence[UpdateRecord]) -> None:
        self._editions = dict(checkpoint.editions)
        self._examples = {update.client: update.examples for update in known}
        #: Only this version and later ones can be the best one.
        self.compared_from = checkpoint.compared_from
        #: The sites whose data have ever changed, by their own word.
        self.sites = {source.removeprefix("event:") for source in self._editions}
        self.sites &= self._examples.keys()
        self.sites |= {one.client for one in known if one.examples != self._examples[one.client]}

    def is_new_in(self, update: UpdateRecord) -> bool:
        """Returns whether the client has trained on other data than for its last counted update.
        Without an edition, only the number of examples shows this.
        """
        has_other_size = self._examples.get(update.client, update.examples) != update.examples
        return has_other_size or self._is_new(update.client, update.data_edition)

    def has_announced(self, update: ClientUpdate) -> bool:
        """Returns whether the update's site is known to have changed its data during the run."""
        return update.client in self.sites or self._is_new(update.client, update.data_edition)

    def count(self, update: UpdateRecord, version: int) -> Iterator[RecordNewData]:
        """Note a site's update that counts in this version."""
        if self.is_new_in(update):
            self.sites.add(update.client)
        self._examples[update.client] = update.examples
        yield from self.note(update.client, update.data_edition, version)

    def announce(self, site: str, edition: int | None, version: int) -> list[RecordNewData]:
        """Note a site's event. Its policy may keep the edition out of its updates."""
        self.sites.add(site)
        return self.note(f"event:{site}", edition, version)

    def note(self, source: str, edition: int | None, version: int) -> list[RecordNewData]:
        """If the edition is new, compare only the versions from this one on."""
        is_first = source == OF_EVALUATOR and source not in self._editions
        if edition is None or not (is_first or self._is_new(source, edition)):
            return []
        self._editions[source] = edition
        self.compared_from = max(self.compared_from, 0 if is_first else version)
        return [RecordNewData(dict(self._editions), self.compared_from)]

    def _is_new(self, source: str, edition: int | None) -> bool:
        return edition not in (None, self._editions.get(source, 0))
