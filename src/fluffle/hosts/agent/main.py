"""The agent's steps, from the centre's job to the running workers."""

import contextlib
import errno
import json
import os
import socket
import subprocess
import threading
import traceback
from typing import Tuple

from fluffle.hosts.agent import connection, environments, files, programs, pythons, workers
from fluffle.hosts.agent.connection import HostError, Json, local, report

_OTHER_DISK = (
    "To use another disk, begin the host's line in the file of --hosts with a folder on it, as in "
    "XDG_CACHE_HOME=/workspace"
)


def main() -> None:
    """Do the job that the centre sends."""
    with contextlib.suppress(PermissionError):  # it already leads its session
        os.setpgid(0, 0)
    guard = ["sh", "-c", "read -r _; kill -KILL 0"]
    with subprocess.Popen(guard, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
        threading.Thread(target=connection.listen, daemon=True).start()
        root = ""
        try:
            report("started")
            job = json.loads(connection.receive().decode())
            root = _set_variables(job["variables"])
            _check_tunnel(job["port"])
            _work(job, root)
        except HostError as error:
            report("failed", text=str(error))
        except OSError as error:
            is_full = error.errno in programs.FULL
            cause = "its disk is full at" if is_full else f"{error}. It must write and lock in"
            report("failed", text=f"{cause} {root}. {_OTHER_DISK}.")
        except Exception:
            traceback.print_exc()
        finally:
            connection.end()


def _set_variables(variables: Json) -> str:
    """Set the user's variables, which pip gets too. Returns the folder of all that is stored."""
    for name in ("PYTHONPATH", "PYTHONHOME"):  # they are for another Python
        os.environ.pop(name, None)
    for name, value in variables.items():
        os.environ[name] = os.path.expanduser(local(value))
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return os.path.abspath(os.path.join(caches, "fluffle", "hosts"))


def _check_tunnel(port: int) -> None:
    """Another address of the loopback interface has this port free, unless all addresses use it."""
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.2", port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                report(
                    "warning",
                    text="its SSH server opens the tunnel to other machines, so only a password "
                    "protects the centre. Set GatewayPorts no in its sshd_config.",
                )


def _work(job: Json, root: str) -> None:
    running = workers.Workers()
    threading.Thread(target=running.stop_when_told, daemon=True).start()
    os.makedirs(root, mode=0o700, exist_ok=True)
    python, paths, gpus = _prepare(job, root)
    folder = os.getcwd()
    if "FLUFFLE_TASK" in paths:
        project = paths["FLUFFLE_TASK"]
        folder = workers.folder_above(project, local(job["path_to_project"]))
        threading.Thread(target=workers.watch_files, args=(project, folder), daemon=True).start()
    command = [python, "-P", *map(local, job["arguments"])]
    command += ["--state", os.path.join(root, "states")]
    names = [f"{job['name']}-{number}" for number in range((gpus or 1) * job["workers_per_gpu"])]
    variables = {name: local(value) for name, value in job["for_workers"].items()}
    running.start(names, command, dict(variables, **paths), folder, job["expected"])
    threading.Event().wait()


def _prepare(job: Json, root: str) -> Tuple[str, Json, int]:
    """Returns the workers' Python, their variables with paths, and the number of GPUs."""
    paths: Json = {}

    def copy(tree: Json) -> None:
        folder = files.copy_of(tree, root)
        for variable, name in tree["variables"].items():
            paths[variable] = os.path.normpath(os.path.join(folder, local(name)))

    copy(job["trees"][0])
    fluffle = paths["PYTHONPATH"]
    found = pythons.supported(job["python"], root, fluffle)  # before large files, as it may fail
    for tree in job["trees"][1:]:
        copy(tree)
    gpus = programs.probe(found[0]["path"], fluffle, "gpus")
    if gpus is None:
        raise HostError("its GPUs cannot be listed. Read why in the log, and check nvidia-smi.")
    report("found", pythons=found, gpus=gpus)
    choices = json.loads(connection.receive().decode())
    python, choice = environments.environment_for(choices, root, paths)
    installed = programs.probe(python, fluffle, "python") or {"packages": {}}
    report("installed", choice=choices.index(choice), packages=installed["packages"])
    return python, paths, len(gpus["names"])
