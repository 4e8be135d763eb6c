"""What a site's folder holds at one moment. A command, or an answer of the page, reads each file
once, so that its parts cannot contradict each other.

Each file is read when it is first needed, because a damaged one must not hinder a withdrawal.
"""

from functools import cached_property

from fluffle.site.policy.description import describe_isolation
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.setup.container import Container
from fluffle.site.setup.folder import AUDIT, POLICY, SiteFolder
from fluffle.site.studies.disclosure_report import DisclosureReport
from fluffle.site.studies.other_federations import OtherFederations
from fluffle.site.studies.review import escape_unprintable
from fluffle.site.studies.store import Decision, StoredStudy, StudyStore
from fluffle.site.training_process.sandbox_check import sandbox_obstacle


class FederationRecords:
    """The site's records of one federation. All properties raise UserError."""

    def __init__(self, site: SiteFolder, name: str) -> None:
        self._site = site
        self.name = name
        self.store = StudyStore(site.folder, site.records(name))

    @cached_property
    def studies(self) -> list[StoredStudy]:
        """As ``StudyStore.all``."""
        return self.store.all()

    @cached_property
    def decisions(self) -> list[Decision]:
        """All decisions, the oldest first."""
        return self.store.decisions()

    @cached_property
    def disclosures(self) -> DisclosureReport:
        """What the audit log says."""
        others = OtherFederations(self._site, self.name)
        return DisclosureReport(self.store.records / AUDIT, others, self.store.name_of)


class SiteState:
    """A site's settings and records. All properties raise UserError."""

    def __init__(self, site: SiteFolder) -> None:
        self.site = site
        self.federations = {name: FederationRecords(site, name) for name in site.federations}

    @cached_property
    def policy(self) -> SitePolicy:
        """The present policy."""
        return SitePolicy.read(self.site.folder / POLICY)

    @cached_property
    def container(self) -> Container | None:
        """As ``Container.of``."""
        return Container.of(self.site)

    @cached_property
    def sandbox_obstacle(self) -> str:
        """Why the sandbox that the policy needs cannot start; "" if nothing is known against it."""
        return escape_unprintable(sandbox_obstacle(self.site, self.policy))

    @property
    def sandbox_warning(self) -> str:
        """What an approver must read first; "" if the code would run in the sandbox."""
        return self.sandbox_obstacle if self.policy.code.sandbox else describe_isolation(False)
