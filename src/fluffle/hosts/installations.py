"""Decides what one host installs, from the Pythons, packages and GPUs that its agent has found.

A Python of the host may have a PyTorch or TensorFlow that Fluffle supports and that works on its
GPU. The workers then use it, and change nothing in its environment. Otherwise, the host installs
the centre's version, or an older one if its driver or GPU needs that. If the host lacks the
centre's version of Python, uv or the host's conda downloads it.
"""

import hashlib
import json
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version
from pydantic import BaseModel

from fluffle.base.packages import TENSORFLOW
from fluffle.hosts.packages import Packages
from fluffle.worker.engines.nvidia_driver import older_cudnn, older_torch, runs_no_build

PYTHON = f"{sys.version_info[0]}.{sys.version_info[1]}"
#: The frameworks that an image may bring, with the names of their packages.
_FRAMEWORKS = {"torch": ("torch",), "tensorflow": TENSORFLOW}
#: Packages whose names begin so must fit the framework's build, and not the centre's.
_BUILT_TOGETHER = ("torch", "tensorflow", "numpy", "ml-dtypes")


class HostPython(BaseModel):
    """A Python of a host, as ``probe.py`` describes it."""

    path: str
    version: str
    prefix: str
    #: The folders of its packages, and their versions.
    folders: list[str]
    packages: dict[str, str]


class HostGpus(BaseModel):
    """NVIDIA's GPUs and driver, as ``probe.py`` describes them."""

    names: list[str]
    #: The compute capability of the oldest GPU, such as 75. 0: unknown.
    capability: int = 0
    #: The newest major version of CUDA that the driver runs.
    cuda: int | None = None
    driver: str = ""


@dataclass(frozen=True)
class Installation:
    """One way to give a host its packages."""

    python: HostPython
    required: list[str]
    #: Constraints by which a framework's build fits the driver and the GPUs.
    for_gpus: list[str]
    #: The versions of the frameworks that stay those of ``python``, by their packages' names.
    of_image: Mapping[str, str] = field(default_factory=dict)

    def message(self, packages: Packages, gpus: HostGpus) -> dict[str, Any]:
        """Returns the installation for the agent."""
        kept = [f"{name}=={version}" for name, version in self.of_image.items()]
        fixed = kept or self.for_gpus
        versions = [one for one in packages.versions if not self._may_differ(one)]
        # pip tries these in turn, because this Python or the project may need other versions.
        attempts = [[*fixed, *versions], fixed, self.for_gpus, []]
        names = frameworks_in([*self.required, *packages.named])
        inherited = self.python.folders if kept else []
        listing = json.dumps(self.python.packages if kept else {}, sort_keys=True)
        return {
            "python": self.python.path,
            "version": self.python.version,
            "image": self.python.prefix,
            "inherited": inherited,
            "frameworks": [name.removesuffix("-cpu") for name in self.of_image],
            "device": "gpu" if gpus.names else "cpu",
            "is_editable": packages.is_editable,
            # Builds of frameworks do not replace each other cleanly, so each has its environment.
            "key": [sorted(names), fixed, inherited, bool(gpus.names and (names or kept))],
            "contents": {
                "required": self.required,
                "constraints": [
                    [packages.fluffle, *one] for one in dict.fromkeys(map(tuple, attempts))
                ],
                "requirements": packages.requirements,
                "wheels": packages.wheels,
                "image": hashlib.sha256(listing.encode()).hexdigest(),
            },
        }

    def differences(self, packages: Packages, installed: Mapping[str, str]) -> tuple[str, str]:
        """Returns the versions that are not the centre's: the intended ones, and the others."""
        intended: list[str] = []
        others: list[str] = []
        for pin in packages.versions:
            name, _, at_centre = pin.partition("==")
            names = TENSORFLOW if name in TENSORFLOW else (name,)
            there = next((installed[one] for one in names if one in installed), at_centre)
            if there.partition("+")[0] != at_centre and name != "tensorflow-cpu":
                difference = f"{name} {there} instead of {at_centre}"
                (intended if self._may_differ(pin) else others).append(difference)
        return ", ".join(intended), ", ".join(others)

    def _may_differ(self, pin: str) -> bool:
        if self.of_image:
            return pin.startswith(_BUILT_TOGETHER)
        return pin.startswith("torch") and "torch" in _names(self.for_gpus)


def installations_for(
    packages: Packages, pythons: Sequence[HostPython], gpus: HostGpus
) -> list[Installation]:
    """Returns the installations that a host may try, the best first. The last uses no image."""
    required = packages.gpu if gpus.names and not runs_no_build(gpus.cuda) else packages.cpu
    needed = _names([*required, *packages.named])
    for_gpus = _constraints_for(gpus, needed)
    frameworks = [names for names in _FRAMEWORKS.values() if needed.intersection(names)]
    of_frameworks = {name for names in frameworks for name in names}
    rest = [line for line in required if not _names([line]) & of_frameworks]
    images = []
    for python in pythons:
        versions = [_version_in(python, names, packages) for names in frameworks]
        if versions and all(versions):
            of_image = {name: version for one in versions for name, version in one.items()}
            images.append(Installation(python, rest, for_gpus, of_image))
    images.sort(key=lambda one: bool(one.differences(packages, one.of_image)[0]))
    return [*images, Installation(pythons[0], required, for_gpus)]


def frameworks_in(requirements: Iterable[str]) -> set[str]:
    """Returns the names of the packages that have builds for CUDA."""
    return _names(requirements) & {"torch", "jax", *TENSORFLOW}


def _version_in(python: HostPython, names: Sequence[str], packages: Packages) -> dict[str, str]:
    """Returns a framework's package and version, if both Fluffle and the project accept it."""
    wanted = [Requirement(line) for line in (*packages.supported, *packages.named)]
    specifiers = [one.specifier for one in wanted if canonicalize_name(one.name) in names]
    for name in names:
        try:
            version = Version(python.packages.get(name, ""))
        except InvalidVersion:
            continue
        if all(specifier.contains(version, prereleases=True) for specifier in specifiers):
            return {name: str(version)}
    return {}


def _constraints_for(gpus: HostGpus, needed: set[str]) -> list[str]:
    """Chooses among the builds on PyPI, so that a plain mirror of it is enough."""
    constraints = []
    if gpus.names and "torch" in needed:
        constraints.append(older_torch(gpus.cuda, gpus.capability))
    if gpus.names and needed & {"tensorflow", "jax"}:
        constraints.append(older_cudnn(gpus.capability))
    return list(filter(None, constraints))


def _names(lines: Iterable[str]) -> set[str]:
    return {canonicalize_name(Requirement(line).name) for line in lines}
