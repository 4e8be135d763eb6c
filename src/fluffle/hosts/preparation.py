"""Answers an agent that prepares its host: sends files, and says what to install."""

import json
import logging
import re
from collections.abc import Callable
from typing import Any

from pydantic import TypeAdapter, ValidationError

from fluffle.base.sizes import human_bytes
from fluffle.hosts.agent.connection import PART_BYTES, HostError
from fluffle.hosts.host_log import HostLog
from fluffle.hosts.installations import (
    HostGpus,
    HostPython,
    Installation,
    frameworks_in,
    installations_for,
)
from fluffle.hosts.job import HostJob
from fluffle.hosts.pip_wheel import pip_wheel
from fluffle.worker.engines.nvidia_driver import OLDEST_DRIVERS, runs_no_build

#: Sends a frame with data to the agent. Returns False if no more should follow.
Send = Callable[[bytes], bool]

_PYTHONS = TypeAdapter(list[HostPython])
_PACKAGES = TypeAdapter(dict[str, str])
_NOT_UNDERSTOOD = "its agent has sent a request that is not understood. Check the host."


class Preparation:
    """The attributes say what the host has, as far as this is known."""

    def __init__(self, job: HostJob, log: HostLog) -> None:
        self.gpus = HostGpus(names=[])
        self.python = ""
        self.packages: dict[str, str] = {}
        self._job = job
        self._log = log
        self._offered: list[Installation] = []

    def answer(self, report: dict[str, Any], send: Send) -> None:
        """Handle a report of the agent, if it concerns the preparation. Raises: HostError."""
        try:
            match report:
                case {"kind": "missing", "tree": tree, "files": list(files), "offset": int(offset)}:
                    self._send_files(tree, files, offset, send)
                case {"kind": "pip", "python": str(version)} if re.fullmatch(r"3\.\d+", version):
                    self._log.begin("getting pip from the centre")
                    send(pip_wheel(version))
                case {"kind": "found", "pythons": [_, *_] as pythons, "gpus": gpus}:
                    self.gpus = HostGpus.model_validate(gpus)
                    send(self._installations(_PYTHONS.validate_python(pythons)))
                case {"kind": "installed", "choice": int(choice), "packages": packages}:
                    self.packages = _PACKAGES.validate_python(packages)
                    self._describe(self._offered[choice])
        except ValidationError, IndexError:
            raise HostError(_NOT_UNDERSTOOD) from None

    def _send_files(self, name: str, numbers: list[Any], offset: int, send: Send) -> None:
        tree = next((one for one in self._job.trees if one.name == name), None)
        are_numbers = all(isinstance(number, int) for number in numbers)
        if tree is None or not are_numbers or offset < 0 or offset % PART_BYTES:
            raise HostError(_NOT_UNDERSTOOD)
        files = [tree.files[number] for number in numbers]
        total = human_bytes(max(0, sum(file.size for file in files) - offset))
        count = "1 file" if len(files) == 1 else f"{len(files):,} files"
        self._log.begin(f"copying {count} ({total}) of {tree.title}", is_logged=True)
        sent = 0
        for file in files:
            try:
                for part, size in self._job.parts.of(file, offset):
                    if not send(part):
                        return
                    sent += size
                    self._log.progress(human_bytes(sent))
            except OSError as error:
                raise HostError(
                    f"the centre cannot read {file.name} ({error}). Restore it."
                ) from None
            send(b"")
            offset = 0

    def _installations(self, pythons: list[HostPython]) -> bytes:
        packages = self._job.packages
        wants_gpu = self.gpus.names and frameworks_in([*packages.gpu, *packages.named])
        if wants_gpu and runs_no_build(self.gpus.cuda):
            self._log.say_once(
                f"its driver supports only CUDA {self.gpus.cuda}, so it cannot use its GPU, unless "
                "its image or requirements.txt has a build of the engine for this CUDA. Use a "
                f"machine with driver {min(OLDEST_DRIVERS.values())} or newer."
            )
        self._offered = installations_for(packages, pythons, self.gpus)
        return json.dumps([one.message(packages, self.gpus) for one in self._offered]).encode()

    def _describe(self, chosen: Installation) -> None:
        self.python = chosen.python.version
        self._log.note(f"Python {self.python}, NVIDIA's driver {self.gpus.driver or 'unknown'}")
        self._log.note(" ".join(f"{name}=={one}" for name, one in sorted(self.packages.items())))
        intended, others = chosen.differences(self._job.packages, self.packages)
        demand = "To demand a version, write it into requirements.txt."
        if chosen.of_image:
            names = " and ".join(chosen.of_image)
            but = f" It has {intended}. {demand}" if intended else ""
            self._log.say_once(f"it uses the {names} of {chosen.python.prefix}.{but}", logging.INFO)
        elif intended:
            fitted = "GPUs" if runs_no_build(self.gpus.cuda) else "driver and GPUs"
            self._log.say_once(f"it has {intended}, to fit its {fitted}.", logging.INFO)
        if others:
            self._log.say_once(
                f"it has {others}, so its results may differ from the centre's. Name a version in "
                "requirements.txt that both can have, and install it here too."
            )
        self._log.begin("starting its workers and checking the data")
