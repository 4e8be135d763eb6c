"""Decides which user of the broker may send what."""

import logging
from collections.abc import Callable, Iterable

from fluffle.broker.topology import ANY_SITE
from fluffle.schemas import ClientUpdate, Evaluation, Experiment
from fluffle.schemas.codec import one_line
from fluffle.schemas.messages import FromWorker
from fluffle.schemas.metrics.site_metrics import site_of
from fluffle.schemas.wire.field_types import is_site

_log = logging.getLogger(__name__)

#: No site can be invited under these names.
_ROLES = ("evaluator", "worker")


class SenderPermissions:
    """A site speaks only for itself, and nobody else speaks for a site. Trusted users send
    evaluations, the weights of version 0, and the updates of simulated clients. The aggregator's
    own user may speak for every site, because it can publish any model anyway.
    """

    def __init__(
        self,
        experiment: Experiment,
        former_sites: Iterable[str],
        is_site: Callable[[str], bool],
        own_user: str | None = None,
    ) -> None:
        """is_site: asks the broker whether a user was invited as a site."""
        self._own_user = own_user
        self._is_checked = experiment.participation.identity != "none"
        self._needs_names = experiment.identity == "broker"
        self._sites = experiment.residents
        self._trusted = experiment.participation.trusted_users
        self._is_site = is_site
        #: Whether each user is trusted if the experiment names no trusted users.
        self._by_default = dict.fromkeys((*_ROLES, own_user), True)
        self._by_default |= dict.fromkeys(former_sites, False)

    def reason_against(self, message: FromWorker, user: str | None) -> str | None:
        """Returns the reason to reject this user's message, or None."""
        if isinstance(message, Evaluation):
            site = site_of(message.worker)
        elif isinstance(message, ClientUpdate) and message.sends == "initial":
            site = message.worker if message.worker in self._sites else None
        else:
            site = message.client if is_site(message.client) else None
        if self.may_speak_for(site, user):
            return None
        return "no_identity" if user is None else "forged"

    def may_speak_for(self, site: str | None, user: str | None) -> bool:
        """site: None for an evaluator or a simulated client."""
        if not self._is_checked:
            return True
        if user is None:  # a site could leave its name out
            return not (self._needs_names or self._is_site(ANY_SITE))
        return self._is_trusted(user) if site is None else user in (site, self._own_user)

    def _is_trusted(self, user: str) -> bool:
        if user in self._sites:
            return False
        if self._trusted is not None:
            return user in self._trusted
        if user not in self._by_default:
            self._by_default[user] = self._trusts_new_user(user)
        return self._by_default[user]

    def _trusts_new_user(self, user: str) -> bool:
        if self._is_site(user):
            return False
        # Operators may choose any name for an evaluator, and a site's mark may be missing.
        if self._sites:
            _log.warning(
                f"the broker's user {one_line(user)} acts as an evaluator or a worker, but could "
                "be a site that the run does not list. Name your own users in "
                "participation.trusted_users"
            )
        return True
