"""The policy file of a running site, which people may change at any time."""

import time
from collections.abc import Callable
from pathlib import Path

from fluffle.base.errors import describe
from fluffle.schemas import UserError
from fluffle.site.policy.rules import SitePolicy

#: An editor empties a file before it writes, and an empty policy limits nothing. So a change counts
#: only after the file has stayed the same for this many seconds.
_SETTLED_S = 0.3


class PolicyFile:
    """Knows the policy that is in a file now."""

    def __init__(self, path: Path, on_read: Callable[[SitePolicy], None] = lambda _: None) -> None:
        """on_read: called with each valid policy. Raises: UserError if the first is not valid."""
        self._path = path
        self._on_read = on_read
        self.content = self.look()
        #: The last valid policy.
        self.policy = SitePolicy.read(path)
        #: Why the file cannot be used now; "" if it can.
        self.trouble = ""
        on_read(self.policy)

    def look(self) -> bytes | None:
        """Returns the file's present bytes; None if it cannot be read. For any thread."""
        try:
            return self._path.read_bytes()
        except OSError:
            return None

    def refresh(self) -> bool:
        """Read the policy again if the file has changed. Returns whether it has."""
        has_changed = False
        while (content := self.look()) != self.content:
            has_changed = True
            self.content = content
            time.sleep(_SETTLED_S)
            try:
                self.policy = SitePolicy.read(self._path)
                self.trouble = ""
            except UserError as error:
                self.trouble = describe(error)
        if has_changed and not self.trouble:
            self._on_read(self.policy)
        return has_changed
