"""Writes a site's files, which may come from a template or hold a secret."""

import os
import re
from importlib.resources import files
from pathlib import Path

from fluffle.base.output_files import explain_os_errors


def render_template(template: str, **values: str) -> str:
    """Returns a file of ``templates/``, with a value for each ``<name>`` in it."""
    text = (files("fluffle.site.setup") / "templates" / template).read_text(encoding="utf-8")
    return re.sub("<([a-z]+)>", lambda found: values[found[1]], text)


def write_file(path: Path, text: str, private: bool = False) -> None:
    """Write a file. If the file is ``private``, only you can read it."""
    with explain_os_errors(f"write {path}"):
        mode = 0o600 if private else 0o644
        opened = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
        with os.fdopen(opened, "w", encoding="utf-8") as file:
            if private:  # the old file may have been readable by others
                os.fchmod(file.fileno(), mode)
            file.write(text)
