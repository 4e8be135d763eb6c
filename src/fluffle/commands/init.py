"""``fluffle init``: writes a first project that runs as it is."""

import json
import shlex
import shutil
from importlib.metadata import distribution
from importlib.resources import files
from pathlib import Path
from typing import Annotated
from urllib.parse import unquote, urlsplit

import typer

from fluffle.base.command_lines import shell_command
from fluffle.base.errors import UserError
from fluffle.base.output_files import explain_os_errors

_TASK = ("my_task.py", "experiment.toml", "README.md")
#: The kinds of projects. Each kind has a folder in fluffle/start.
KINDS = {
    "keras": _TASK,
    "pytorch": (*_TASK, "requirements.txt"),
    "sklearn": (*_TASK, "requirements.txt"),
    "language": ("my_task.py", "chats.jsonl", "experiment.toml", "README.md", "requirements.txt"),
    "site": (
        "my_site.py",
        "make_data.py",
        "experiment.toml",
        "policy.toml",
        "south.toml",
        "README.md",
    ),
    "scans": (*_TASK, "make_data.py", "policy.toml", "requirements.txt"),
    "regression": (
        *_TASK,
        "cox.toml",
        "newton.py",
        "table.py",
        "make_data.py",
        "policy.toml",
        "requirements.txt",
    ),
    "machines": (
        *_TASK,
        "add_rows.py",
        "make_users.py",
        "compose.yaml",
        "rabbitmq.conf",
        ".env",
        ".gitignore",
    ),
    "notebook": ("first.ipynb", "README.md"),
    "strategy": ("my_strategy.py", "experiment.toml", "README.md"),
}


def init(
    folder: Annotated[Path, typer.Argument(metavar="DIR")],
    kind: Annotated[str, typer.Option(autocompletion=lambda: [*KINDS])] = "keras",
) -> None:
    """Write the files of a first project, which you can run at once and then change.

    folder: A new or empty folder.
    kind: keras, pytorch or sklearn: your own task; language: fine-tune a language model;
        site: a study of sites' tables; scans: a study of scans, with MONAI; notebook;
        regression: odds ratios or hazard ratios from sites' tables; strategy: your own strategy;
        machines: your own machines, whose tables grow.
    """
    for path in write_start(folder, kind):
        typer.echo(path)
    typer.echo(f"next: {_next(folder, kind)}")


def write_start(folder: Path, kind: str = "keras") -> list[Path]:
    """Write the files into a new or empty folder."""
    if kind not in KINDS:
        raise UserError(f"--kind {kind}: choose {', '.join(KINDS)}")
    start = Path(str(files("fluffle.start"))) / kind
    with explain_os_errors(f"write to {folder}"):
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise UserError(f"{folder} is not empty. Choose a new or empty folder.")
        for name in KINDS[kind]:
            # Git and Docker would act on these files in Fluffle's own folder.
            shutil.copyfile(start / (f"dot{name}" if name[0] == "." else name), folder / name)
        if (settings := folder / ".env").exists():
            settings.write_text(settings.read_text().format_map(_places(folder)))
    return [folder / name for name in KINDS[kind]]


def _places(folder: Path) -> dict[str, str]:
    """Returns the clone from which Fluffle was installed, and the project's path in it, or ""."""
    origin = json.loads(distribution("fluffle").read_text("direct_url.json") or "{}")
    if "dir_info" not in origin:
        return {"clone": "", "project": ""}
    clone, folder = Path(unquote(urlsplit(origin["url"]).path)).resolve(), folder.resolve()
    project = folder.relative_to(clone) if folder.is_relative_to(clone) else ""
    return {"clone": str(clone), "project": str(project)}


def _next(folder: Path, kind: str) -> str:
    if kind == "notebook":
        return shlex.join(["jupyter", "lab", str(folder / "first.ipynb")])
    if kind == "machines":
        return f"cd {shlex.quote(str(folder))} && python add_rows.py && docker compose up"
    if kind in ("site", "scans", "regression"):
        return f"read {folder / 'README.md'}, which explains how to start the sites"
    virtual = ("--clock", "virtual") if kind in ("strategy", "language") else ()
    return shell_command("run", folder / "experiment.toml", *virtual)
