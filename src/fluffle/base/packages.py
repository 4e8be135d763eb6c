"""The packages that a project's ``requirements.txt`` names, and which of them are installed.

Nothing here installs or imports a package.
"""

import logging
import re
from importlib import metadata
from pathlib import Path

import webencodings
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from fluffle.base.output_files import explain_os_errors

_log = logging.getLogger(__name__)

REQUIREMENTS = "requirements.txt"
#: Two names of one package.
TENSORFLOW = ("tensorflow", "tensorflow-cpu")
#: Lines that only tell pip where or how to look.
_ABOUT_PIP = re.compile(r"-[if]|--(?!requirement|editable)")


def packages_of(project: Path, warns: bool = True) -> list[Requirement]:
    """Returns what the ``requirements.txt`` in this folder names, if there is one. Addresses are
    left out, because they may contain passwords.

    warns: whether to warn of a line that names no package, such as a path.
    """
    file = project / REQUIREMENTS
    if not file.is_file():
        return []
    with explain_os_errors(f"read {file}"):
        content = file.read_bytes()
    found = []
    for line in requirement_lines(content):
        if _ABOUT_PIP.match(line):
            continue
        try:
            package = Requirement(re.split(r"\s--", line)[0])  # without --hash
        except InvalidRequirement:
            shown = re.sub(r"://.*", "://…", line)
            if warns:
                _log.warning(f"{file}: {shown!r} names no package, so only pip reads this line")
        else:
            package.url = None
            found.append(package)
    return found


def requirement_lines(content: bytes) -> list[str]:
    """Returns the lines of a list of requirements, without comments and empty lines."""
    text, _ = webencodings.decode(content, webencodings.UTF8)  # PowerShell saves UTF-16
    lines = [re.sub(r"(^|\s)#.*", "", line) for line in text.splitlines()]
    return list(filter(None, map(str.strip, "\n".join(lines).replace("\\\n", "").splitlines())))


def unmet_requirement(package: str) -> str:
    """Returns why this Python does not meet a line of ``packages_of``; "" if it does."""
    try:
        wanted = Requirement(package)
        if wanted.marker is not None and not wanted.marker.evaluate():
            return ""
    except ValueError, KeyError:
        return "not understood"
    name = canonicalize_name(wanted.name)
    for one in TENSORFLOW if name in TENSORFLOW else (name,):
        try:
            version = metadata.version(one)
            fits = wanted.specifier.contains(version, prereleases=True)
        except metadata.PackageNotFoundError:
            continue
        except ValueError:  # a version that cannot be compared
            fits = not wanted.specifier
        return "" if fits else f"{version} is installed"
    return "not installed"
