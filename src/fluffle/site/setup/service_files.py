"""Files that keep a site running, also after a restart of its machine.

Each kind of service runs ``fluffle site join --stay`` on the site's folder. The service can read
the data, but not change them. It logs to the usual place for its kind of service. The templates are
in ``templates/``.
"""

import getpass
import os
import shlex
import sys
from collections.abc import Callable, Mapping

from fluffle.base.errors import UserError, printable
from fluffle.site.setup.container import DATA
from fluffle.site.setup.file_writing import render_template, write_file
from fluffle.site.setup.folder import SiteFolder


def data_in(kind: str) -> str:
    """Returns the path of the site's data in the service's container; "" without a container.

    Raises: UserError for an unknown kind.
    """
    if kind not in WRITERS:
        raise UserError(f"--service {printable(kind, 80)}: choose {', '.join(WRITERS)}")
    return "" if kind == "systemd" else DATA


def _systemd(site: SiteFolder) -> str:
    folder = str(site.folder.resolve())
    unit = f"fluffle-{site.name}.service"
    file = site.folder / unit
    if not folder.isprintable():
        raise UserError(
            f"A unit of systemd cannot name the folder {folder!r}. Choose a folder without line "
            "breaks or other control characters."
        )
    text = render_template(
        "site.service",
        name=site.name,
        unit=unit,
        file=shlex.quote(str(file.resolve())),
        user=getpass.getuser(),
        folder=folder.replace("%", "%%"),
        quoted=_quoted(folder),
        hub=_quoted(f"HF_HOME={folder}/huggingface"),
        python=_program(sys.executable),
        argument=_argument(folder),
    )
    write_file(file, text)
    return f"Then, to keep the site running, do what the first lines of {file} say."


def _compose(site: SiteFolder) -> str:
    file = site.folder / "compose.yaml"
    values = {"uid": str(os.getuid()), "gid": str(os.getgid()), "data": DATA}
    write_file(file, render_template(file.name, name=site.name, lower=site.name.lower(), **values))
    write_file(site.folder / ".env", "# The folder or file with the site's data.\nDATA=\n")
    return f"To keep the site running, do what the first lines of {file} say."


def _kubernetes(site: SiteFolder) -> str:
    name = "fluffle-" + site.name.lower().replace("_", "-").strip("-")
    files = "\n      - ".join(site.files)
    file = site.folder / "kustomization.yaml"
    write_file(file, render_template(file.name, name=site.name, object=name, files=files))
    write_file(
        site.folder / "service.yaml", render_template("service.yaml", object=name, data=DATA)
    )
    return f"To keep the site running, do what the first lines of {file} say."


def _quoted(text: str) -> str:
    """Returns the text as one word of a unit file."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def _argument(text: str) -> str:
    """Returns the text as one argument of a command, in which systemd would replace variables."""
    return _quoted(text).replace("$", "$$")


def _program(path: str) -> str:
    """Returns the beginning of a command. systemd replaces no variables in the program's path, but
    in the name that the program receives. After @, both are given separately.
    """
    return f"@{_quoted(path)} {_argument(path)}" if "$" in path else _quoted(path)


#: The functions that write the files for each kind of service. They return the user's next step.
WRITERS: Mapping[str, Callable[[SiteFolder], str]] = {
    "compose": _compose,
    "systemd": _systemd,
    "kubernetes": _kubernetes,
}
