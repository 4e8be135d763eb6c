"""The entry point of Compose's services: runs a command, and says if it has run out of memory.

Linux ends such a process without a warning, so only its parent can tell the user. A killed worker
starts again inside its container, whose end would stop ``up --exit-code-from``.
"""

import ctypes
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from fluffle.base.logs import last_line
from fluffle.base.memory import memory, memory_kills, more_memory
from fluffle.base.sizes import human_bytes

_RUNS = Path("/fluffle/runs")
_PR_SET_NO_NEW_PRIVS = 38
#: The aggregator stops a turn that kills its workers. This limit is for other causes.
_MAX_STARTS = 50
_STOPS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
#: The settings of ``.env`` that limit the memory of each command.
_LIMITS = {
    "worker": "WORKER_MEMORY",
    "evaluator": "WORKER_MEMORY",
    "aggregator": "AGGREGATOR_MEMORY",
}


def main(command: str = "--help", *words: str) -> int:
    """Returns the exit code of the command."""
    # A service without a folder of the user's stays root, to write into new volumes.
    if os.getuid() == 0 and (_RUNS.exists() or Path.cwd().is_mount()):
        _become_owner(_RUNS if _RUNS.exists() else Path())
    name = _numbered(command) if command in ("worker", "evaluator") else None
    # The page knows only its address inside the container.
    if addresses := os.environ.get("ADDRESSES"):
        print(addresses.strip(), flush=True)
    arguments = ["fluffle", command, *([f"--name={name}"] if name else []), *words]
    stops: list[int] = []
    for _ in range(_MAX_STARTS if command == "worker" else 1):
        kills = memory_kills()
        code, peak = _run(arguments, stops, is_quiet=bool(addresses))
        if code == -signal.SIGKILL and memory_kills() > kills:
            print(last_line(_out_of_memory(command, name or command, peak)), file=sys.stderr)
        if code >= 0 or stops:
            break
    return code if code >= 0 else 128 - code


def _run(arguments: list[str], stops: list[int], is_quiet: bool) -> tuple[int, int]:
    """Returns the exit code and the peak of memory. stops: gets the signals that are passed on."""
    child = subprocess.Popen(arguments, stdout=subprocess.DEVNULL if is_quiet else None)

    def pass_on(number: int, _frame: object) -> None:
        stops.append(number)
        if not (number == signal.SIGINT and os.isatty(0)):  # a terminal tells both processes
            with suppress(ProcessLookupError):
                os.kill(child.pid, number)

    for number in _STOPS:
        signal.signal(number, pass_on)
    _, status, usage = os.wait4(child.pid, 0)
    return os.waitstatus_to_exitcode(status), 1024 * usage.ru_maxrss


def _out_of_memory(command: str, name: str, peak: int) -> str:
    total, _ = memory()
    remedy = more_memory(_LIMITS.get(command, "TOOLS_MEMORY"))
    if command == "worker":
        remedy += " With training.micro_batch_size, a new run needs less."
    used = min(peak, total)  # the peak includes libraries that other containers have loaded
    return (
        f"{name} ran out of memory. It used {human_bytes(used)} of the {human_bytes(total)} that "
        f"its container or machine has. {remedy}"
    )


def _become_owner(folder: Path) -> None:
    """The runs should belong to the user who has cloned the repository."""
    owner = folder.stat()
    os.setgroups([])
    os.setgid(owner.st_gid)
    os.setuid(owner.st_uid)
    ctypes.CDLL(None).prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)


def _numbered(role: str) -> str | None:
    """Returns the name in Compose's log, such as worker-3. Only Docker's DNS server knows this
    number, because /etc/hosts has the container's id.
    """
    try:
        ask = ["getent", "--service", "dns", "hosts", socket.gethostbyname(socket.gethostname())]
        answer = subprocess.run(ask, capture_output=True, text=True).stdout
    except OSError:
        return None
    found = re.search(rf"-({role}-\d+)\.", answer)
    return found[1] if found else None


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
