"""The machine: Python, TensorFlow, GPU, memory, disk, data, Docker."""

import importlib.util
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from fluffle.base.command_lines import install_command
from fluffle.base.cores import cores
from fluffle.base.durable_files import sync
from fluffle.base.memory import memory
from fluffle.base.sizes import GB, human_bytes
from fluffle.doctor.finding import Finding
from fluffle.schemas.tables.training import DEFAULT_ENGINE

#: The resident memory in GB of an evaluator, or of a worker process with any number of clients. The
#: memory was measured on 2 cores with the default experiment.
WORKER_GB = 0.7
#: The resident memory of an aggregator in GB, measured in the same way.
AGGREGATOR_GB = 0.07
#: With less free disk than this, a data set or several run folders may not fit.
_LEAST_DISK_GB = 2.0
#: The size of the file that tests the disk's speed: about a million weights.
_SYNCED_BYTES = 4_000_000
_TRIES = 5
_COMMAND_S = 8.0
#: TensorFlow takes several seconds to import, more with CUDA.
_IMPORT_S = 90.0


def find_python() -> Finding:
    """Returns the Python version that runs this program."""
    version = ".".join(map(str, sys.version_info[:3]))
    facts = {"version": version, "cores": cores(), "load": round(os.getloadavg()[0], 2)}
    return Finding("python", "ok", f"{version} at {sys.executable}, {cores()} cores", facts=facts)


def find_backend() -> Finding:
    """Returns the versions of Keras, its backend and PyTorch, without a slow import."""
    chosen = os.environ.get("KERAS_BACKEND") or _keras_file() or DEFAULT_ENGINE
    facts = {"backend": "tensorflow", "keras": _version("keras")}
    missing = [m for m in ("tensorflow", "keras") if importlib.util.find_spec(m) is None]
    torch = _version("torch") if importlib.util.find_spec("torch") else None
    if missing and torch:
        found = f"PyTorch {torch}: workers can train a TorchTask. Keras models need fluffle[cpu]"
        return Finding("backend", "ok", found, facts={**facts, "backend": "torch", "torch": torch})
    if missing:
        found = f"{' and '.join(missing)} not installed: aggregators can run here, workers cannot"
        get = f"{install_command('cpu')}, with an NVIDIA GPU 'fluffle[gpu]'; or `make run`"
        return Finding("backend", "lack", found, get, facts)
    facts["tensorflow"] = _version("tensorflow", "tensorflow-cpu", "tensorflow-intel")
    found = f"TensorFlow {facts['tensorflow']}, Keras {facts['keras']}"
    if torch:
        facts["torch"] = torch
        found += f", PyTorch {torch}"
    if chosen != DEFAULT_ENGINE:
        found += (
            f"; KERAS_BACKEND or keras.json selects {chosen}, but clients still train with "
            "TensorFlow"
        )
    return Finding("backend", "ok", found, facts=facts)


class _Engine(NamedTuple):
    module: str
    #: Prints the number of GPUs that the engine can use.
    script: str
    #: How to get the engine with CUDA.
    with_cuda: str


_ENGINES = {
    "TensorFlow": _Engine(
        "tensorflow",
        "import tensorflow as t; print(len(t.config.list_physical_devices('GPU')))",
        install_command("gpu"),
    ),
    "JAX": _Engine(
        "jax",
        "import jax; print(sum(d.platform == 'gpu' for d in jax.devices()))",
        "pip install 'jax[cuda12]'",
    ),
    "PyTorch": _Engine(
        "torch",
        "import torch; print(torch.cuda.device_count())",
        "install a build with CUDA from pytorch.org",
    ),
}
#: Prints why the engine that is its argument cannot compute on its GPU, or nothing.
_KERNELS = """
import sys
from fluffle.worker.engines import gpu_faults, registry, runtime
runtime.configure(1, sys.argv[1])
try:
    gpu_faults.check_kernels(registry.ENGINES[sys.argv[1]])
except gpu_faults.UnusableGpu as fault:
    print(fault)
"""
#: Prints the GPU on which a ``TorchTask`` would train, or nothing.
_OF_TORCH = "from fluffle.worker.engines.registry import TORCH; print(TORCH.gpu_name() or '')"


def find_gpu() -> Finding:
    """Returns the GPUs, and the engines that can use them."""
    from fluffle.worker.engines.nvidia_driver import OLDEST_DRIVERS

    listed = _output("nvidia-smi", "--query-gpu=name,memory.total", "--format=csv,noheader")
    if not listed:
        return _other_gpu()
    gpus = listed.splitlines()
    installed = [name for name, one in _ENGINES.items() if importlib.util.find_spec(one.module)]
    seen = {}
    for name in installed:
        counted = _output(sys.executable, "-c", _ENGINES[name].script, timeout_s=_IMPORT_S)
        seen[name] = int(counted) if counted.isdigit() else 0
    faults = {name: _fault_of(_ENGINES[name].module) for name, count in seen.items() if count}
    seen |= {name: 0 for name, fault in faults.items() if fault}
    facts = {"cards": gpus, "usable": max(seen.values(), default=0)}
    usable = ", ".join(f"{engine} can use {count or 'none'}" for engine, count in seen.items())
    found = f"{'; '.join(gpus)}; {usable or 'no engine is installed'}"
    ways = "; ".join(f"for {name}, {_ENGINES[name].with_cuda}" for name in installed or _ENGINES)
    drivers = ", ".join(f"{driver} for CUDA {cuda}" for cuda, driver in OLDEST_DRIVERS.items())
    remedy = f"{ways}. The packages include CUDA. NVIDIA's driver must be at least {drivers}."
    if any(faults.values()):
        remedy = " ".join(f"With {name}, {fault}" for name, fault in faults.items() if fault)
    return Finding.of("gpu", found, "" if facts["usable"] else remedy, facts)


def _fault_of(engine: str) -> str:
    """Returns why no kernel of this engine runs on its GPU, or ""."""
    return _output(sys.executable, "-c", _KERNELS, engine, timeout_s=_IMPORT_S)


def _other_gpu() -> Finding:
    """Returns Apple's or AMD's GPU, which only PyTorch uses."""
    from fluffle.worker.engines.gpu_discovery import amd_library

    name = ""
    may_have_one = platform.system() == "Darwin" or amd_library() is not None
    if may_have_one and importlib.util.find_spec("torch") is not None:
        name = _output(sys.executable, "-c", _OF_TORCH, timeout_s=_IMPORT_S)
    if not name:
        text = "none: clients train on the CPU, each on one core"
        return Finding("gpu", "note", text, facts={"cards": [], "usable": 0})
    found = f"{name}; a TorchTask trains on it, and Keras models train on the CPU"
    return Finding("gpu", "ok", found, facts={"cards": [name], "usable": 1})


def find_memory() -> Finding:
    """Returns the free memory, and how many workers fit beside an aggregator and an evaluator."""
    total, free = memory()
    fit = max(0, int((free / GB - AGGREGATOR_GB - WORKER_GB) / WORKER_GB))
    sizes = {"total_gb": round(total / GB, 1), "free_gb": round(free / GB, 1)}
    facts = {**sizes, "worker_processes": fit}
    found = (
        f"{human_bytes(free)} of {human_bytes(total)} free, enough for {fit} worker processes "
        f"({WORKER_GB} GB each), an evaluator ({WORKER_GB} GB) and an aggregator ({AGGREGATOR_GB} "
        "GB)"
    )
    remedy = "close other programs, or start workers on other machines"
    return Finding.of("memory", found, "" if fit >= 1 else remedy, facts)


def find_disk(out: Path) -> Finding:
    """Returns the free space for run folders, and how long it takes to write a small model."""
    place = out.absolute()
    existing = next(folder for folder in (place, *place.parents) if folder.is_dir())
    free = shutil.disk_usage(existing).free
    facts: dict[str, object] = {"folder": str(out), "free_gb": round(free / GB, 1), "sync_ms": None}
    try:
        sync_ms = facts["sync_ms"] = _sync_ms(existing)
    except OSError as error:
        why = f"cannot write to {existing} ({error.strerror})"
        return Finding("disk", "lack", why, "choose another --out", facts)
    model = human_bytes(_SYNCED_BYTES)
    found = f"{human_bytes(free)} free for {out}; writing a {model} model takes {sync_ms} ms"
    remedy = "free some disk space, or choose another --out"
    return Finding.of("disk", found, "" if free >= _LEAST_DISK_GB * GB else remedy, facts)


def find_data() -> Finding:
    """Returns the data sets in the cache. The function checks all bytes of these data sets."""
    from fluffle.worker.datasets import describe
    from fluffle.worker.datasets.cache import cache_folder

    described = describe()
    here = [recipe.name for recipe, path in described if path]
    absent = [recipe.name for recipe, path in described if not path]
    facts = {"folder": str(cache_folder()), "here": here, "absent": absent}
    found = f"{', '.join(here) or 'no data set yet'} in {cache_folder()}"
    get = f"fluffle data fetch {absent[0]}" if absent else ""
    if len(absent) > 1:
        get += f" (or {', '.join(absent[1:])})"
    if not here:
        get += "; a run also downloads the data set that it needs"
    return Finding("data", "ok" if here else "lack", found, get, facts)


def find_docker() -> Finding:
    """Returns whether a Docker engine and Compose are available."""
    how = "https://docs.docker.com/engine/install/ (only `docker compose up` needs it)"
    if shutil.which("docker") is None:
        return Finding("docker", "lack", "not installed", how, {"engine": None, "compose": None})
    engine = _output("docker", "info", "--format", "{{.ServerVersion}} {{.MemTotal}}").split()
    compose = _output("docker", "compose", "version", "--short")
    facts: dict[str, object] = {"engine": None, "compose": compose or None}
    if len(engine) != 2:
        found = "installed, but the Docker engine does not answer"
        how = "start Docker Desktop, or run: systemctl start docker"
        how += ". Is your user in the group docker?"
        return Finding("docker", "lack", found, how, facts)
    memory = int(engine[1])
    found = f"engine {engine[0]} with {human_bytes(memory)}, Compose {compose or 'not installed'}"
    facts["engine"] = engine[0]
    facts |= {"memory_gb": round(memory / GB, 1)} if compose else {}
    how = "https://docs.docker.com/compose/install/"
    return Finding.of("docker", found, "" if compose else how, facts)


def _version(*distributions: str) -> str | None:
    for name in distributions:
        with suppress(metadata.PackageNotFoundError):
            return metadata.version(name)
    return None


def _keras_file() -> str | None:
    from fluffle.worker.datasets.cache import home_folder

    home = Path(os.environ.get("KERAS_HOME") or home_folder() / ".keras")
    with suppress(OSError, ValueError, KeyError):
        return str(json.loads((home / "keras.json").read_text())["backend"])
    return None


def _sync_ms(folder: Path) -> float:
    """Returns the median time of a write with fsync, in milliseconds. Raises: OSError."""
    body = os.urandom(_SYNCED_BYTES)
    times = []
    with tempfile.TemporaryFile(dir=folder) as file:
        for _ in range(_TRIES):
            started = time.perf_counter()
            file.seek(0)
            file.write(body)
            file.flush()
            sync(file.fileno())
            times.append(time.perf_counter() - started)
    return round(sorted(times)[_TRIES // 2] * 1000, 1)


def _output(*command: str, timeout_s: float = _COMMAND_S) -> str:
    """Returns what a command prints on stdout; "" if the command is missing, fails or hangs."""
    environment = {**os.environ, "TF_CPP_MIN_LOG_LEVEL": "3"}
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            env=environment,
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout.strip() if done.returncode == 0 else ""
