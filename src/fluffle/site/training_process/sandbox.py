"""Starts the child under bubblewrap.

This module is a program of its own between the launcher and the child, because only the machine
that trains knows its devices, its Python, and the GPUs that its job may use.

The data are read-only. So a task can read a file of SQLite in WAL mode only with ``immutable=1``,
and nobody may write to this file meanwhile.
"""

import json
import os
import shutil
import site
import subprocess
import sys
from collections.abc import Iterable, Iterator
from glob import glob
from pathlib import Path
from typing import NamedTuple

from fluffle.worker.engines.gpu_discovery import gpus

#: The arguments of Python that start the child. With -u, a crash loses no print.
CHILD = ("-u", "-m", "fluffle.site.training_process")
SCRATCH = "/tmp"
_SYSTEM = (
    *("/usr", "/bin", "/sbin", "/lib", "/lib64", "/opt/rocm", "/sys"),
    *("/etc/ld.so.cache", "/etc/alternatives", "/etc/localtime", "/etc/fonts"),
)
#: The GPUs of NVIDIA, of AMD, and under WSL.
_DEVICES = ("/dev/nvidia*", "/dev/kfd", "/dev/dri/renderD*", "/dev/dxg")
#: The variables that choose GPUs, threads, kernels and the time zone. No other one is passed on.
_VARIABLES = (
    *("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"),
    *("OMP_NUM_THREADS", "OMP_WAIT_POLICY", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"),
    *("TF_ENABLE_ONEDNN_OPTS", "TF_XLA_FLAGS", "XLA_FLAGS", "PYTORCH_CUDA_ALLOC_CONF"),
    *("PYTORCH_ALLOC_CONF", "TF_FORCE_GPU_ALLOW_GROWTH", "XLA_PYTHON_CLIENT_PREALLOCATE"),
    *("TF_DETERMINISTIC_OPS", "CUBLAS_WORKSPACE_CONFIG", "JAX_DEFAULT_MATMUL_PRECISION"),
    *("JAX_PLATFORMS", "TF_CPP_MIN_LOG_LEVEL"),
    *("FLUFFLE_ENGINE", "FLUFFLE_REQUIRE_GPU", "TZ"),
)
_ISOLATION = (
    # --unshare-all only tries the user's namespace, and root would keep its capabilities.
    *("--unshare-all", "--unshare-user", "--cap-drop", "ALL", "--new-session", "--die-with-parent"),
    *("--proc", "/proc", "--dev", "/dev", "--tmpfs", SCRATCH, "--chdir", SCRATCH),
)
IN_CONTAINER = "A container allows the sandbox only with the security options of docs/sandbox.md."
HIDDEN_LIBRARIES = (
    "If Python or a package needs a folder that the sandbox hides, name it as libraries in "
    "site.toml."
)
_WITHOUT = "To run code without the sandbox, set sandbox = false in [code] of the site's policy."


class Sandbox(NamedTuple):
    """What a child sees besides the system and Python."""

    readable: tuple[str, ...] = ()
    #: Folders that look empty even inside a readable one, except for readable paths within them.
    hidden: tuple[str, ...] = ()
    hub_cache: str = ""
    #: Further readable folders, which a person has named. Each must exist.
    libraries: tuple[str, ...] = ()

    def arguments(self) -> list[str]:
        """Returns the arguments of Python that start a child in this sandbox."""
        return ["-P", "-m", "fluffle.site.training_process.sandbox", json.dumps(self)]


def why_unavailable(libraries: tuple[str, ...] = ()) -> str:
    """Returns why this machine cannot make a sandbox, with the remedy; "" if it can."""
    if sys.platform != "linux":
        return "The sandbox needs Linux."
    if shutil.which("bwrap") is None:
        return "The sandbox needs bubblewrap. Install it, as with: sudo apt install bubblewrap."
    for folder in libraries:
        if not os.path.isdir(folder) or os.path.realpath(folder) in ("/", SCRATCH):
            return f"libraries in site.toml names {folder}, which the sandbox cannot show."
    command = _command(Sandbox(libraries=libraries), ["-S", "-c", ""])
    trial = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if trial.returncode == 0:
        return ""
    said = " ".join(trial.stderr.split())
    if "error while loading shared libraries" in said or said.startswith("bwrap: execvp"):
        return f"Python does not start in the sandbox ({said}). {HIDDEN_LIBRARIES}"
    return f"This machine refuses the sandbox ({said}). {_remedy()}"


def _remedy() -> str:
    if _setting("user.max_user_namespaces") == "0":
        return "An administrator can allow it with: sysctl user.max_user_namespaces=1000."
    is_in_container = any(map(os.path.exists, ("/.dockerenv", "/run/.containerenv")))
    if is_in_container or "KUBERNETES_SERVICE_HOST" in os.environ:
        return IN_CONTAINER
    if _setting("kernel.apparmor_restrict_unprivileged_userns") == "1":
        return "AppArmor needs a profile that allows userns for bwrap: see docs/sandbox.md."
    if _setting("kernel.unprivileged_userns_clone") == "0":
        return "An administrator can allow it with: sysctl kernel.unprivileged_userns_clone=1."
    return "An administrator must allow user namespaces: see docs/sandbox.md."


def _setting(name: str) -> str:
    try:
        return Path("/proc/sys", *name.split(".")).read_text().strip()
    except OSError:
        return ""


def _command(sandbox: Sandbox, arguments: Iterable[str]) -> list[str]:
    words = [shutil.which("bwrap") or "bwrap", *_ISOLATION]
    for pattern in _DEVICES:
        for device in glob(pattern):
            words += ["--dev-bind", device, device]
    words += _mounts([*_SYSTEM, *_python(), *sandbox.libraries, *sandbox.readable], sandbox.hidden)
    return [*words, "--remount-ro", "/", "--", sys.executable, *arguments]


def _python() -> Iterator[str]:
    """Yields the places of this Python and of its packages."""
    yield from (sys.prefix, sys.base_prefix, *filter(None, sys.path), *_folders("LD_LIBRARY_PATH"))
    # In a checkout, some packages are links.
    yield from map(str, Path(__file__).parents[2].iterdir())
    # uv and Spack can install a package as links to its files in another folder.
    for folder in filter(None, sys.path):
        for file in Path(folder).glob("*.dist-info/METADATA"):
            if file.is_symlink() and file.readlink().parent.name == file.parent.name:
                yield str((file.parent / file.readlink()).parents[1])
    program = Path(sys.executable)
    while program.is_symlink():
        yield str(program.parent)
        program = program.parent / program.readlink()
    yield str(program.parent)


def _folders(variable: str) -> list[str]:
    return [os.path.abspath(one) for one in os.environ.get(variable, "").split(os.pathsep) if one]


def _mounts(readable: Iterable[str], hidden: Iterable[str]) -> list[str]:
    """Returns bubblewrap's arguments for these paths. A link is shown together with its target."""
    paths = {Path(os.path.abspath(one)) for one in readable if os.path.exists(one)}
    paths |= {path.resolve() for path in paths}
    # These would cover the sandbox's own folders with those of the machine.
    paths = {path for path in paths if path.resolve() not in (Path("/"), Path(SCRATCH))}
    is_shown = dict.fromkeys(paths, True)
    for secret in (Path(one).resolve() for one in hidden if os.path.isdir(one)):
        is_shown[secret] = False
        for path in paths:
            if secret.is_relative_to(path.resolve()):
                is_shown[path / secret.relative_to(path.resolve())] = False
    words = []
    covers = []
    for path in sorted(is_shown):  # a folder comes before its contents
        is_inside_shown = next((is_shown[one] for one in path.parents if one in is_shown), False)
        if is_shown[path] and not is_inside_shown:
            words += ["--ro-bind", str(path), str(path)]
        elif not is_shown[path]:
            words += ["--tmpfs", str(path)]
            covers += ["--remount-ro", str(path)]
    return words + covers


def _environment(sandbox: Sandbox) -> dict[str, str]:
    found = {name: os.environ[name] for name in _VARIABLES if name in os.environ}
    for name in ("PYTHONPATH", "LD_LIBRARY_PATH"):
        if folders := _folders(name):
            found[name] = os.pathsep.join(folders)
    if site.ENABLE_USER_SITE:
        found["PYTHONUSERBASE"] = site.getuserbase()
    if sandbox.hub_cache:
        found["HF_HUB_CACHE"] = sandbox.hub_cache
    return found | {
        "PATH": f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin",
        "HOME": SCRATCH,
        "USER": "fluffle",  # PyTorch asks for a name, and the sandbox has no list of users
        "LANG": "C.UTF-8",
        "HF_HUB_OFFLINE": "1",
    }


def _main() -> None:
    sandbox = Sandbox(*json.loads(sys.argv[1]))
    if why := why_unavailable(sandbox.libraries):
        sys.exit(f"{why} {_WITHOUT}")
    gpus()  # NVIDIA's driver makes its device files at their first use, but not in a sandbox
    command = _command(sandbox, ["-P", *CHILD])
    # The child can read the environment of bubblewrap's own process, so --clearenv is not enough.
    os.execve(command[0], command, _environment(sandbox))


if __name__ == "__main__":
    _main()
