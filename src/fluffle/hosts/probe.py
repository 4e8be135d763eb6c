"""Prints facts about a host as JSON. The agent runs this file with each Python that it finds there,
so it imports nothing of Fluffle. A much older Python fails.
"""

import sys

if __name__ == "__main__":
    del sys.path[0]  # the modules beside this file must not hide those of a framework

import json
import re
import runpy
from contextlib import suppress
from importlib import import_module, metadata
from pathlib import Path
from typing import Any


def _python() -> dict[str, Any]:
    version = f"{sys.version_info[0]}.{sys.version_info[1]}"
    for needed in ("sqlite3", "ssl", "venv", *["compression.zstd"] * (sys.version_info >= (3, 14))):
        import_module(needed)
    packages: dict[str, str] = {}
    for package in metadata.distributions():
        with suppress(Exception):  # an interrupted installation has left it without a name
            about = package.metadata
            name = re.sub(r"[-_.]+", "-", about["Name"]).lower()
            packages.setdefault(name, about["Version"] or "")
    folders = [folder for folder in sys.path if folder.endswith("-packages")]
    return {"version": version, "prefix": sys.prefix, "folders": folders, "packages": packages}


def _gpus() -> dict[str, Any]:
    discovery = runpy.run_path(str(Path(__file__).parents[1] / "worker/engines/gpu_discovery.py"))
    gpus = discovery["gpus"]().visible
    driver = None
    with suppress(OSError):
        driver = re.search(r"\d+\.\d+[.\d]*", Path("/proc/driver/nvidia/version").read_text())
    return {
        "names": [gpu.name for gpu in gpus],
        "capability": min((gpu.capability for gpu in gpus), default=0),
        "cuda": discovery["cuda_of_driver"](),
        "driver": driver[0] if driver else "",
    }


def _computes(framework: str, device: str) -> bool:
    """device: cpu or gpu."""
    module = import_module(framework)
    if framework == "torch":
        return bool(module.ones(2, device="cuda" if device == "gpu" else "cpu").exp().sum())
    module.config.set_soft_device_placement(False)
    for gpu in module.config.list_physical_devices("GPU"):  # other users may train on it
        module.config.experimental.set_memory_growth(gpu, True)
    with module.device(f"/{device}:0"):
        return bool(module.reduce_sum(module.exp(module.ones(2))))


if __name__ == "__main__":
    print("\nanswer: " + json.dumps(globals()["_" + sys.argv[1]](*sys.argv[2:])))
