"""Finds two programs that take part under the name of one site.

Each process names its own key in ``reply_to``. A restart changes the key, too. But only if both
processes live does the earlier one train a version that is newer than the later one's first.
"""

from fluffle.broker import Envelope

#: So many of a site's processes are remembered.
_PROCESSES = 4


class Namesakes:
    """The last processes of each site."""

    def __init__(self) -> None:
        #: By site and key, the oldest first: the first update without its body, and its version.
        self._firsts: dict[str, dict[str, tuple[Envelope, int]]] = {}

    def exposed_by(self, site: str, version: int, update: Envelope) -> list[Envelope]:
        """Note an update of this base version. Returns the first update of each later process that
        is now known to run beside this one's.
        """
        if not (key := update.reply_to):
            return []
        firsts = self._firsts.setdefault(site, {})
        firsts.setdefault(key, (Envelope(b"", message_id=update.message_id, reply_to=key), version))
        keys = [*firsts]
        later = [one for one in keys[keys.index(key) + 1 :] if firsts[one][1] < version]
        exposed = [firsts.pop(one)[0] for one in later]
        if len(firsts) > _PROCESSES:
            del firsts[keys[0]]
        return exposed
