"""Keeps out a site whose inputs mean something else than those of the others.

If a task names no ``features=``, each site takes the columns of its own file, and reports them.
"""

from collections.abc import Collection, Iterable

from fluffle.schemas.codec import one_line
from fluffle.schemas.wire.update_facts import UpdateFacts


class SiteColumns:
    """The columns of each site's last counted update."""

    def __init__(self, sites: Collection[str], known: Iterable[UpdateFacts]) -> None:
        """known: updates from before this aggregator's start, the oldest first."""
        self._of = {one.client: one.columns for one in known if one.client in sites}

    def count(self, update: UpdateFacts) -> None:
        """Note a site's update that counts."""
        self._of[update.client] = update.columns

    def misfit(self, update: UpdateFacts) -> str:
        """Returns how the update's columns differ from another site's, or "". A site that has
        counted alone may still correct its file.
        """
        for site, theirs in self._of.items() if update.columns else ():
            if site != update.client and theirs not in (None, update.columns):
                return (
                    f"{update.client} reads {one_line(str(update.columns))}, but {site} reads "
                    f"{one_line(str(theirs))}. Correct the file, or name the columns in the task "
                    "with features=[…]"
                )
        return ""
