"""Decides who may use the site's page.

A browser keeps every link in its history. So the page exchanges the link's secret for a token at
once, and this ends the link. Tokens are never in an address.
"""

import hmac
import secrets
from pathlib import Path

from fluffle.base.clocks import since_boot
from fluffle.base.key_file import private_key
from fluffle.base.output_files import explain_os_errors
from fluffle.site.setup.folder import PAGE_KEY

#: How long a token holds, in seconds. A browser can restore a closed tab with its token.
_TOKEN_S = 12 * 3600.0


class Access:
    """The link that nobody has opened yet, and the tokens of open tabs. For one thread.

    All methods raise UserError if they cannot use the file with the link's secret.
    """

    def __init__(self, folder: Path) -> None:
        self._file = folder / PAGE_KEY
        #: When each token ends, in Unix time, which also passes while a machine sleeps.
        self._tokens: dict[str, float] = {}

    def link(self, url: str) -> str:
        """Returns the link to the page at this address."""
        return f"{url}/#{self._secret()}"  # a browser does not send the part after #

    def renew_link(self) -> None:
        """End the present link, and make the next one."""
        with explain_os_errors(f"store a key in {self._file}"):
            self._file.unlink(missing_ok=True)
            private_key(self._file)

    def exchange(self, given: str) -> str | None:
        """Returns a new token for the link's secret, and None for any other text."""
        if not _is_same(given, self._secret()):
            return None
        self.renew_link()
        token = secrets.token_hex(32)
        self._tokens[token] = since_boot() + _TOKEN_S
        return token

    def allows(self, given: str) -> bool:
        """Returns whether this is a token that still holds, or the link's secret."""
        self._tokens = {token: end for token, end in self._tokens.items() if since_boot() < end}
        is_token = any(_is_same(given, token) for token in self._tokens)
        return is_token or _is_same(given, self._secret())

    def _secret(self) -> str:
        with explain_os_errors(f"use the key in {self._file}"):
            return private_key(self._file).hex()


def _is_same(given: str, secret: str) -> bool:
    return hmac.compare_digest(given.encode(), secret.encode())
