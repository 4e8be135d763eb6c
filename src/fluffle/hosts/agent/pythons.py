"""Finds the host's Pythons, and fetches a Python or a pip that it lacks. Neither needs root."""

import contextlib
import os
import shutil
import subprocess
import sys
from typing import Dict, Iterator, List, Tuple

from fluffle.hosts.agent import connection, folders, programs
from fluffle.hosts.agent.connection import HostError, Json, report


def supported(version: str, root: str, fluffle: str) -> List[Json]:
    """Returns the facts of each Python of this version. If there is none, it fetches one."""
    own = os.path.join(root, "python")
    with folders.locked(own):
        if os.path.exists(own + ".unfinished"):
            shutil.rmtree(own, ignore_errors=True)
        found = _installed(version, root, fluffle) or _fetch(version, root, fluffle)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(own + ".unfinished")
    return found


def pip_of(python: str, version: str, root: str) -> List[str]:
    """Returns the command of a pip for this Python. If it has none, the centre sends one."""
    command = [python, "-m", "pip"]
    quiet = subprocess.DEVNULL
    if not subprocess.call([python, "-c", "import pip"], stdin=quiet, stdout=quiet, stderr=quiet):
        return command
    wheel = os.path.join(root, "tools", f"pip-for-{version}.zip")
    with folders.locked(wheel):
        if not os.path.exists(wheel):
            report("pip", python=version)
            content = connection.receive()
            if not content:
                raise HostError(
                    "it has no pip, and the centre could not download one. Install it there "
                    "(Debian and Ubuntu: apt install python3-pip python3-venv)."
                )
            with open(wheel + ".new", "wb") as file:
                file.write(content)
            os.replace(wheel + ".new", wheel)
    return [python, os.path.join(wheel, "pip")]


def _installed(version: str, root: str, fluffle: str) -> List[Json]:
    paths: Dict[Tuple[str, str], str] = {}
    for name in ("3", version):
        for path in programs.find("python" + name, root):
            # The Python of a virtual environment is a link, but has packages of its own.
            paths.setdefault(tuple(map(os.path.realpath, (os.path.dirname(path), path))), path)  # type: ignore[arg-type]
    answers = ((path, programs.probe(path, fluffle, "python")) for path in paths.values())
    return [
        dict(facts, path=path) for path, facts in answers if facts and facts["version"] == version
    ]


def _fetch(version: str, root: str, fluffle: str) -> List[Json]:
    own = os.path.join(root, "python")
    error = ""
    for command in _installers(version, root):
        name = os.path.basename(command[0])
        report("step", text=f"installing Python {version} with {name}")
        open(own + ".unfinished", "w").close()
        shutil.rmtree(own, ignore_errors=True)
        error = programs.call(command, UV_PYTHON_INSTALL_DIR=own, UV_PYTHON_BIN_DIR=own)
        found = [] if error else _installed(version, root, fluffle)
        if found:
            return found
        error = f"{name}: {error or 'its Python does not work'}"
    raise _no_python(
        version,
        error,
        "If the host cannot reach GitHub, you can also install conda or micromamba there, or name "
        "a mirror with export UV_PYTHON_INSTALL_MIRROR=URL in the file of --hosts.",
    )


def _no_python(version: str, error: str, remedy: str) -> HostError:
    """The error is shortened, because the centre cuts off the end of a long message."""
    return HostError(
        f"it has no Python {version}, and cannot download it ({error[:200]}). Rent an image that "
        f"has it. {remedy}"
    )


def _installers(version: str, root: str) -> Iterator[List[str]]:
    """Yields commands that install this Python. The host's own tools come first, because they know
    its mirrors. Raises: HostError if uv is needed and cannot be installed.
    """
    prefix = os.path.join(root, "python", "conda")
    for_conda = ["create", "--yes", "--prefix", prefix, "python=" + version]
    for_uv = ["python", "install", version]
    tools = [("uv", for_uv)]
    # The host's own channels may lack this Python, but they may be the only mirrors it reaches.
    for channels in (["--override-channels", "-c", "conda-forge"], []):
        tools += [(name, for_conda + channels) for name in ("micromamba", "mamba", "conda")]
    tools += [("pyenv", ["install", "--skip-existing", version])]
    for name, arguments in tools:
        paths = programs.find(name, root)
        if paths:
            yield [paths[0], *arguments]
    if not programs.find("uv", root):
        report("step", text="installing uv")
        folder = os.path.join(root, "tools", "uv")
        shutil.rmtree(folder, ignore_errors=True)
        pip = pip_of(sys.executable, "{}.{}".format(*sys.version_info), root)
        options = ["--no-input", "--no-cache-dir", "--only-binary", ":all:", "--target", folder]
        error = programs.call([*pip, "install", *options, "uv"])
        if error:
            raise _no_python(
                version,
                f"pip: {error}",
                "If pip there cannot reach its index, add export PIP_INDEX_URL=URL to the file of "
                "--hosts.",
            )
        yield [os.path.join(folder, "bin", "uv"), *for_uv]
