"""Reads from ``site.toml`` how the site starts its training process."""

import os
import shlex
import sys

from fluffle.schemas import UserError
from fluffle.site.setup.folder import SITE, SiteFolder
from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.process import Launch


def launches_of(site: SiteFolder) -> Launcher:
    """Raises: UserError if the launcher cannot be divided into words."""
    try:
        launcher = tuple(shlex.split(site.launcher))
    except ValueError as error:
        raise UserError(f"{site.folder / SITE}: launcher: {error}") from None
    folders = map(os.path.expanduser, filter(None, site.libraries.split(os.pathsep)))
    libraries = tuple(os.path.abspath(site.folder / one) for one in folders)
    return Launcher(Launch(launcher, site.python or sys.executable), site.folder, libraries)
