"""Finds out, before any code runs, whether a site can start the sandbox that its policy needs."""

from fluffle.site.policy.rules import SitePolicy
from fluffle.site.setup.container import Container
from fluffle.site.setup.folder import POLICY, SiteFolder
from fluffle.site.training_process.launch_settings import launches_of
from fluffle.site.training_process.sandbox import IN_CONTAINER, why_unavailable


def sandbox_obstacle(site: SiteFolder, policy: SitePolicy, in_new_container: bool = False) -> str:
    """Returns why no study can run at this site, with the remedies; "" if nothing is known against
    it. With a launcher, only a training shows what the other machine allows.

    in_new_container: whether the site will run in a container as ``fluffle site init`` writes it.
    """
    if not policy.code.sandbox or site.launcher:
        return ""
    if in_new_container:
        why = IN_CONTAINER
    elif container := Container.of(site):
        why = "" if container.may_allow_sandbox else IN_CONTAINER
    else:
        why = why_unavailable(launches_of(site).libraries)
    return why and (
        f"No study can run at this site yet. {why} To run code without the sandbox, set sandbox = "
        f"false in [code] of {site.folder / POLICY}."
    )
