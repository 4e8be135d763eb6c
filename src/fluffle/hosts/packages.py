"""The packages that a host installs: what this Fluffle needs for a task, in the centre's versions,
and the project's requirements.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from fluffle.base.errors import UserError
from fluffle.base.packages import REQUIREMENTS, TENSORFLOW, packages_of, unmet_requirement
from fluffle.hosts.copied_files import Tree
from fluffle.schemas import Plan
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.language.task import LanguageTask
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.registry import TASKS, load_task

_EXTRA = re.compile(r"""extra == ["']([\w-]+)["']""")
_ALWAYS = 'python_version >= "3"'


@dataclass(frozen=True)
class Packages:
    """What the agent gives to pip."""

    #: Fluffle's requirements for a host without a GPU, and for one with a GPU.
    cpu: list[str]
    gpu: list[str]
    #: The versions that the centre has of these and of the project's packages: ``numpy==2.3.1``.
    versions: list[str]
    #: The hashes of the project's requirements and wheels. Empty if it has no requirements.
    project: list[str]
    #: A constraint that no other Fluffle meets.
    fluffle: str


def packages_for(plan: Plan, folder: Path | None, project: Tree | None) -> Packages:
    """folder, project: the project's folder and files, if there is one. Raises: UserError."""
    named = [] if folder is None else packages_of(folder)
    extras = _extras_for(plan) | ({"secure"} if plan.secure else set())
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
    has_list = any(file.name == REQUIREMENTS for file in files)
    of_pip = [file for file in files if re.fullmatch(r"requirements.*\.txt|wheels/.*", file.name)]
    return Packages(
        cpu=sorted(set(map(str, cpu))),
        gpu=sorted(set(map(str, gpu))),
        versions=sorted(_versions(_names([*cpu, *gpu, *named]) - {"fluffle"})),
        project=[file.sha256 for file in of_pip if has_list],
        fluffle=f"fluffle=={metadata.version('fluffle')}",
    )


def _extras_for(plan: Plan) -> set[str]:
    task = load_task(plan)
    extras = set() if isinstance(task, ArrayTask) else {engine_for(plan).extra}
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
