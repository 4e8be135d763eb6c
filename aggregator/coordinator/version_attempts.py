"""Decides when the present version is published again, and when sites train it again."""

from dataclasses import dataclass

#: After this number of deadlines without a new version, the sites are asked to train again, even if
#: some have answered. The broker may have dead-lettered the missing updates.
ASK_AGAIN = 8


@dataclass
class Attempts:
    """The attempts at one version. A site answers each attempt until its update is held."""

    number: int = 0
    missed_deadlines: int = 0
    has_site_failed: bool = False

    def miss_deadline(self, is_buffer_empty: bool) -> bool:
        """Note a deadline without a version. Returns whether to publish the model again."""
        self.missed_deadlines += 1
        # Publish at 1, 2, 4, 8, …: a mailbox may have lost the model, but must not be flooded.
        if self.missed_deadlines.bit_count() > 1:
            return False
        # A new attempt costs a training at each site whose update still travels.
        if is_buffer_empty or self.has_site_failed or self.missed_deadlines >= ASK_AGAIN:
            self.number += 1
        self.has_site_failed = False
        return True
