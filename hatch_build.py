"""Prepares an editable install. A wheel needs nothing from this file.

An editable install finds the packages through links in ``src/fluffle``. A zip archive, or a clone
with ``core.symlinks=false``, has a small text file in place of each link.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class RestoreLinks(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            return
        for name in self.config["links"]:
            link = Path(self.root, "src", "fluffle", name)
            if link.is_dir():
                continue
            link.unlink(missing_ok=True)
            link.symlink_to(Path("..", "..", name), target_is_directory=True)
