"""One SSH connection to a host. It runs the agent there, and carries the tunnel to the broker."""

from __future__ import annotations

import os
import queue
import re
import shlex
import shutil
import signal
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO

from fluffle.base.errors import UserError, printable
from fluffle.hosts import agent
from fluffle.hosts.hosts_file import Destination

#: These replace the user's settings. All others apply, such as keys, jump hosts and known hosts.
_SETTINGS = (
    "BatchMode=yes",  # nobody could answer the prompts of ten hosts
    "ConnectTimeout=30",
    "ServerAliveInterval=15",
    "ServerAliveCountMax=3",
    "ControlPath=none",  # a shared connection would keep the tunnel after the run
    "ExitOnForwardFailure=no",  # the user's own forwardings may be taken by another connection
    "ClearAllForwardings=no",
    "RemoteCommand=none",
    "LogLevel=INFO",  # at this level, ssh prints the tunnel's port
)
#: Every login shell must read this within single quotes, so it is one line without ' and !.
_START = (
    "for p in python3 python /opt/conda/bin/python ~/mini*/bin/python ~/anaconda3/bin/python; do "
    '"$p" -c "import sys; sys.exit(sys.version_info < (3, 6))" 2>/dev/null && '
    'exec "$p" -I -c "import sys; exec(sys.stdin.buffer.read({size}))"; done; '
    'echo "it has no Python 3.6 or newer. Install Python 3.11 there." >&2'
)
#: The pipe closes when this process ends in any way. "$0" is the process group of ssh.
_GUARD = 'read -r _; kill -KILL "-$0"'
_PORT = re.compile(r"Allocated port (\d+) for remote forward to (.*):(\d+)$")
NO_TUNNEL = "remote port forwarding failed for listen port 0"
#: What ssh prints, and what it means. {login} is the command with which the user can log in.
_CAUSES = {
    "IDENTIFICATION HAS CHANGED": (
        "its host key has changed. If it is a new machine, remove the old key: {login} says how."
    ),
    "Host key verification failed": "its host key is not known. Log in once with {login}.",
    "Permission denied (": (
        "it accepts none of your keys, and Fluffle types no password. Add your key there with "
        "ssh-copy-id, and load it here with ssh-add."
    ),
    NO_TUNNEL: "its SSH server allows no tunnel. Set AllowTcpForwarding yes in its sshd_config.",
}


def check_installed() -> None:
    """Raises: UserError if this machine has no ssh."""
    if shutil.which("ssh") is None:
        raise UserError("--hosts needs the program ssh. Install OpenSSH's client (openssh-client).")


def cause_of(errors: Sequence[str], destination: Destination) -> str:
    """Returns why a connection has ended. errors: the last lines that ssh has printed."""
    login = shlex.join(["ssh", *destination.words])
    for sign, cause in _CAUSES.items():
        if any(sign in line for line in errors):
            return cause.format(login=login)
    # If a jump host has failed, the last lines say only that the connection through it is closed.
    telling = [line for line in errors if "UNKNOWN" not in line and "kex_exchange" not in line]
    last = printable((telling or errors or ["the connection has ended"])[-1], 300).rstrip(".")
    return f"{last}." if last.endswith(" there") else f"{last}. Check the host with {login}."


@cache
def _agent() -> bytes:
    return Path(agent.__file__).read_bytes()


class SshConnection:
    """A process of ssh. Neither it nor the ssh of a jump host outlives this process."""

    def __init__(self, destination: Destination, broker: tuple[str, int]) -> None:
        """broker: the host and port at which this machine reaches the broker. Raises: OSError."""
        self._broker = broker
        host, port = broker
        *options, place = destination.words
        command = ["ssh", "-T", *(f"-o{setting}" for setting in _SETTINGS), *options]
        command += ["-R", f"127.0.0.1:0:[{host}]:{port}", "--", place]
        self._ssh = subprocess.Popen(
            [*command, f"exec sh -c '{_START.format(size=len(_agent()))}'"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            # BatchMode does not apply to a jump host. Without a terminal, it cannot ask either.
            env={**os.environ, "SSH_ASKPASS_REQUIRE": "never"},
            start_new_session=True,
        )
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, str(self._ssh.pid)],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._closing = threading.Lock()
        #: Each line of output, and whether it is from stderr. None: one of the two has ended.
        self.lines: queue.Queue[tuple[str | None, bool]] = queue.Queue()
        for stream, is_error in ((self._ssh.stdout, False), (self._ssh.stderr, True)):
            threading.Thread(target=self._read, args=(stream, is_error), daemon=True).start()
        self._write(_agent())

    def port_in(self, line: str) -> int | None:
        """Returns the tunnel's port on the host, if this line of ssh names it."""
        found = _PORT.search(line)
        return int(found[1]) if found and (found[2], int(found[3])) == self._broker else None

    def send(self, kind: bytes, content: bytes = b"") -> bool:
        """Send a frame to the agent. Returns False if the connection has ended."""
        return self._write(agent.HEADER.pack(kind, len(content)) + content)

    def hang_up(self) -> None:
        """Tell the agent to end, with all that it has started."""
        assert self._ssh.stdin is not None
        with suppress(OSError):
            self._ssh.stdin.close()

    def kill(self) -> None:
        """End ssh at once. Any thread may call this method."""
        with self._closing:
            if self._ssh.returncode is None:  # until it is awaited, no other process has its id
                with suppress(ProcessLookupError, PermissionError):  # macOS: it has ended
                    os.killpg(self._ssh.pid, signal.SIGKILL)
                self._guard.kill()
                self._guard.communicate()
                self._ssh.wait()

    def _write(self, content: bytes) -> bool:
        assert self._ssh.stdin is not None
        try:
            self._ssh.stdin.write(content)
            self._ssh.stdin.flush()
        except (OSError, ValueError):  # the output says why
            return False
        return True

    def _read(self, stream: IO[bytes], is_error: bool) -> None:
        with stream:
            for line in stream:
                if text := line.decode(errors="replace").rstrip():
                    self.lines.put((text, is_error))
        self.lines.put((None, is_error))
