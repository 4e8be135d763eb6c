"""The packages that hosts need: what this Fluffle needs for a task, the project's requirements, and
the centre's versions of them.
"""

import os
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from fluffle.base.errors import UserError
from fluffle.base.packages import (
    REQUIREMENTS,
    TENSORFLOW,
    packages_of,
    requirement_lines,
    unmet_requirement,
)
from fluffle.hosts.copied_files import File, Tree
from fluffle.schemas import Plan
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.language.task import LanguageTask
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.registry import TASKS, load_task

_EXTRA = re.compile(r"""extra == ["']([\w-]+)["']""")
_ALWAYS = 'python_version >= "3"'
#: Separates the words of a line of requirements that may be paths, as in ``-e ./mylib[plots]``.
_BETWEEN_PATHS = re.compile(r"""[\s=@;\["']|file:|^-[a-z]""")


@dataclass(frozen=True)
class Packages:
    """What all hosts of a run need."""

    #: Fluffle's requirements for a host without a GPU, and for one with a GPU.
    cpu: list[str]
    gpu: list[str]
    #: The versions that the centre has of these and of the project's packages: ``numpy==2.3.1``.
    versions: list[str]
    #: The versions that Fluffle supports, also of a framework that the project brings.
    supported: list[str]
    #: What the project's ``requirements.txt`` names.
    named: list[str]
    #: The hash of that file and of each that it names, such as the code of a package.
    requirements: dict[str, str]
    #: The hashes of the files in the project's folder ``wheels``.
    wheels: dict[str, str]
    #: Whether a package reads its code from the project's folder.
    is_editable: bool
    #: A constraint that no other Fluffle meets.
    fluffle: str


def packages_for(
    plan: Plan, folder: Path | None, project: Tree | None, further: Iterable[Plan] = ()
) -> Packages:
    """folder, project: the project's folder and files, if there is one. further: a sweep's other
    tasks and engines. Raises: UserError.
    """
    named = [] if folder is None else packages_of(folder, warns=False)
    extras = {extra for one in (plan, *further) for extra in _extras_for(one)}
    for package in named:
        if canonicalize_name(package.name) == "fluffle":
            extras |= package.extras
            if lack := unmet_requirement(str(package)):
                raise UserError(
                    f"{REQUIREMENTS} names {package}, but {lack}, and hosts get this Fluffle. "
                    "Remove the line."
                )
    # As in the Dockerfile, a project may bring its own build of a framework.
    brought = _names(named) & {"torch", *TENSORFLOW}
    cpu = [one for one in _required(extras) if not _names([one]) & brought]
    for_gpu = {"gpu" if extra == "cpu" else extra for extra in extras}
    gpu = [one for one in _required(for_gpu) if not _names([one]) & brought]
    if "jax" in extras:
        gpu.append(Requirement("jax[cuda12]"))
    files = () if project is None else project.files
    requirements, lines = _requirements_in(files)
    wheels = [file for file in files if os.path.dirname(file.name) == "wheels"]
    return Packages(
        cpu=sorted(set(map(str, cpu))),
        gpu=sorted(set(map(str, gpu))),
        versions=sorted(_versions(_names([*cpu, *gpu, *named]) - {"fluffle"})),
        supported=sorted(map(str, _required({"cpu", "torch", *extras}))),
        named=sorted(map(str, named)),
        requirements=requirements,
        wheels={os.path.basename(file.name): file.sha256 for file in wheels},
        is_editable=any(line.startswith(("-e", "--editable")) for line in lines),
        fluffle=f"fluffle=={metadata.version('fluffle')}",
    )


def _requirements_in(files: Collection[File]) -> tuple[dict[str, str], list[str]]:
    """Returns the hashes of the files that pip may read for ``requirements.txt``, and the lines of
    all lists among them. Any word may be a path: a file too many only lets pip run once more.
    """
    lists = [file for file in files if file.name == REQUIREMENTS]
    hashes = {file.name: file.sha256 for file in lists}
    lines: list[str] = []
    for listed in lists:  # it grows meanwhile
        with listed.open() as opened:
            own = requirement_lines(opened.read())
        lines += own
        words = {word for line in own for word in [line, *_BETWEEN_PATHS.split(line)] if word}
        words |= {quoted for line in own for quoted in re.findall(r"""["'](.+?)["']""", line)}
        folders = ("", os.path.dirname(listed.name))
        paths = {os.path.normpath(os.path.join(one, word)) for word in words for one in folders}
        for file in files:
            if file.name not in hashes and not paths.isdisjoint(_with_parents(file.name)):
                hashes[file.name] = file.sha256
                if file.name in paths and file.name.endswith((".txt", ".in", ".pip")):
                    lists.append(file)
    return hashes, lines


def _with_parents(name: str) -> Iterator[str]:
    while name:
        yield name
        name = os.path.dirname(name)
    yield os.curdir


def _extras_for(plan: Plan) -> set[str]:
    task = load_task(plan)
    extras = set() if isinstance(task, ArrayTask) else {engine_for(plan).extra}
    if plan.secure:
        extras.add("secure")
    if isinstance(task, LanguageTask):
        extras.add("language")
    # If the centre has none of the readers' packages, the task does not need them.
    readers = _names(_required({"data"})) - _names(_required(()))
    if type(task) not in TASKS.values() and any(_versions(readers)):
        extras.add("data")
    return extras


def _required(extras: Collection[str]) -> Iterator[Requirement]:
    """Yields what Fluffle needs with these extras. The host evaluates the rest of each marker."""
    for line in metadata.requires("fluffle") or ():
        extra = _EXTRA.search(line)
        if extra is None or extra[1] in extras:
            yield Requirement(_EXTRA.sub(_ALWAYS, line))


def _names(packages: Iterable[Requirement]) -> set[str]:
    names: set[str] = {canonicalize_name(package.name) for package in packages}
    return names | {*TENSORFLOW} if names & {*TENSORFLOW} else names


def _versions(names: Iterable[str]) -> Iterator[str]:
    for name in names:
        for installed in TENSORFLOW if name in TENSORFLOW else (name,):
            with suppress(metadata.PackageNotFoundError):
                # A suffix such as +cpu names the build for the centre's hardware.
                yield f"{name}=={metadata.version(installed).partition('+')[0]}"
                break
