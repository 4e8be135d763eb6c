"""A site that runs in the container of ``fluffle site init --service compose``, seen from its host.

A person's commands may run on the host, but the running site sees other paths and other packages.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from fluffle.base.errors import UserError
from fluffle.base.output_files import explain_os_errors
from fluffle.site.setup.folder import SiteFolder

#: The paths of the site's data and of its folder in a container.
DATA = "/data"
_FOLDER = "/site"
#: Runs one of ``fluffle site``'s commands in the container, if it is typed in the site's folder.
INSIDE = "docker compose run --rm site site"
_DATA_LINE = re.compile(
    r"""^\s*(?:export\s+)?DATA\s*=[ \t]*(?:"(.*?)"|'(.*?)'|(.*?))\s*(?:\s#.*)?$""", re.M
)
#: Where a volume appears in the container, in Compose's long or short form.
_TARGET = re.compile(r"""(?:target:\s*["']?|\S:)(/[^/\s:"'][^\s:"']*)""")
#: Outside a comment, an option that replaces Docker's filter of system calls.
_OTHER_FILTER = re.compile(r"^[^#\n]*(seccomp[=:]|privileged:\s*true)", re.M)


@dataclass(frozen=True)
class Container:
    """What the site's container has of its host."""

    folder: Path
    #: Paths on the host, by their paths in the container.
    mounts: dict[str, Path]

    @classmethod
    def of(cls, site: SiteFolder) -> Container | None:
        """Returns None if the site has none, or this process is in it."""
        folder = site.folder.resolve()
        has_one = (folder / "compose.yaml").exists() and Path(site.data).is_relative_to(DATA)
        if not has_one or folder == Path(_FOLDER):
            return None
        lines = _DATA_LINE.findall(_text_of(folder / ".env"))
        data = os.environ.get("DATA") or ("".join(lines[-1]) if lines else "")
        source = (folder / os.path.expanduser(data)).resolve()
        mounts = {DATA: source} if data and source.exists() else {}
        return cls(folder, mounts | {_FOLDER: folder})

    @property
    def may_allow_sandbox(self) -> bool:
        """False if the container has Docker's own filter, which forbids new namespaces."""
        return any(map(_OTHER_FILTER.search, self._compose_files()))

    def inside(self, data: Path) -> str:
        """Returns the container's path for a path of the host or of the container. Raises:
        UserError if the container does not have it.
        """
        is_here = data.exists()
        for target, source in self.mounts.items():
            if is_here and data.resolve().is_relative_to(source):
                return str(PurePosixPath(target) / data.resolve().relative_to(source))
        place = os.path.abspath(data)
        if any(map(Path(place).is_relative_to, (DATA, _FOLDER))) and self.outside(place).exists():
            return place
        if is_here and any(map(Path(place).is_relative_to, self._other_targets())):
            return place
        if not is_here and DATA in self.mounts:
            raise UserError(f"there is no data at {data}")
        raise UserError(
            f"The site runs in a container, which does not have {data}. It has only the path DATA "
            f"in {self.folder / '.env'}. Move the data there, or change DATA and start the "
            "container again."
        )

    def outside(self, place: str) -> Path:
        """Returns the host's path for a path of the container. Other paths stay as they are."""
        for target, source in self.mounts.items():
            if Path(place).is_relative_to(target):
                return source / Path(place).relative_to(target)
        return Path(place)

    def _other_targets(self) -> set[str]:
        """Returns the container's paths of volumes that a person has added."""
        texts = self._compose_files()
        return {target for text in texts for target in _TARGET.findall(text)} - self.mounts.keys()

    def _compose_files(self) -> list[str]:
        return [*map(_text_of, self.folder.glob("compose*.y*ml"))]


def _text_of(file: Path) -> str:
    with explain_os_errors(f"read {file}"):
        return file.read_text(encoding="utf-8-sig", errors="replace") if file.exists() else ""
