"""One SSH connection to a host. It runs the agent there, and carries the tunnel to the centre."""

import json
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
from typing import IO, NamedTuple

from fluffle.base.errors import UserError, printable
from fluffle.hosts import agent
from fluffle.hosts.agent.connection import HEADER, MARK
from fluffle.hosts.hosts_file import Destination

#: These replace the user's settings. All others apply, such as keys, jump hosts and known hosts.
_SETTINGS = (
    "BatchMode=yes",  # nobody could answer the prompts of ten hosts
    "ConnectTimeout=30",
    "ServerAliveInterval=15",
    "ServerAliveCountMax=3",
    "ControlMaster=no",
    "ExitOnForwardFailure=no",  # the user's own forwardings may be taken by another connection
    "ClearAllForwardings=no",
    "ForwardAgent=no",  # the owner of a host could log in elsewhere with the user's keys
    "ForwardX11=no",
    "RemoteCommand=none",
    "LogLevel=INFO",  # at this level, ssh prints the tunnel's port
)
#: The command's first line of output. Only then does it get the agent, which a login script that
#: starts another shell would run as commands.
BEGUN = f"{MARK}begun"
#: Every login shell must read this within single quotes, so it is one line without ' and !.
_START = (
    f"echo {BEGUN}; for p in python3 python /venv/*/bin/python /opt/conda/bin/python "
    "/opt/mini*/bin/python ~/mini*/bin/python ~/anaconda3/bin/python; do "
    '"$p" -c "import sys; sys.exit(sys.version_info < (3, 6))" 2>/dev/null </dev/null && '
    'exec "$p" -I -c "import sys; exec(sys.stdin.buffer.read({size}))"; done; '
    'echo "it has no Python 3.6 or newer. Run apt update; apt install python3 there." >&2'
)
#: The pipe closes when this process ends in any way. "$0" is the process group of ssh, and the
#: other arguments are the command that closes the tunnel of a shared connection.
_GUARD = 'read -r _; kill -KILL "-$0"; "$@"'
_PORT = re.compile(r"Allocated port (\d+) for remote forward to (.*):(\d+)$")
NO_TUNNEL = "remote port forwarding failed for listen port 0"
DENIED = "Permission denied ("
_PROXY = 'On RunPod, paste the line "SSH over exposed TCP", because the first one is a proxy.'
LOGIN_SCRIPT = (
    "A login script such as ~/.bashrc may replace the shell, start tmux, or ask a question. Put "
    "the line [[ $- == *i* ]] || return before these commands."
)
#: What ssh or the host prints, and what it means. {login} is the command that logs in there.
_CAUSES = {
    "IDENTIFICATION HAS CHANGED": (
        "its host key has changed. If it is a new machine, remove the old key: {login} says how."
    ),
    "Host key verification failed": "its host key is not known. Log in once with {login}.",
    "keyboard-interactive)": (
        "it accepts none of your keys, or asks for a second factor. Add your key there with "
        "ssh-copy-id. For a second factor, set ControlMaster auto and a ControlPath in "
        "~/.ssh/config, and stay logged in with {login}."
    ),
    DENIED: (
        "it accepts none of your keys, and Fluffle types no password. Add your key there with "
        "ssh-copy-id, and load it here with ssh-add."
    ),
    "doesn't support PTY": f"its SSH server runs no command without a terminal. {_PROXY}",
    NO_TUNNEL: (
        f"its SSH server allows no tunnel. {_PROXY} Elsewhere, set AllowTcpForwarding yes in its "
        "sshd_config."
    ),
    "open terminal failed": (
        "its login script starts tmux instead of the command. On Vast.ai, run touch "
        "~/.no_auto_tmux there. Elsewhere, start tmux only in an interactive shell."
    ),
}
_CONTROL_S = 10.0


def check_installed() -> None:
    """Raises: UserError if this machine has no ssh."""
    if shutil.which("ssh") is None:
        raise UserError("--hosts needs the program ssh. Install OpenSSH's client (openssh-client).")


def cause_of(errors: Sequence[str], destination: Destination, is_script: bool = False) -> str:
    """Returns why a connection has ended.

    errors: the last lines of ssh. is_script: the login has worked, but not started the command.
    """
    login = shlex.join(["ssh", *destination.words])
    for sign, cause in _CAUSES.items():
        if any(sign in line for line in errors):
            return cause.format(login=login)
    if is_script:
        own = [line for line in errors if "Permanently added" not in line]
        printed = f" (its last line: {printable(own[-1], 120)})" if own else ""
        return f"its login has not started the command{printed}. {LOGIN_SCRIPT}"
    # If a jump host has failed, the last lines say only that the connection through it is closed.
    telling = [line for line in errors if "UNKNOWN" not in line and "kex_exchange" not in line]
    last = printable((telling or errors or ["the connection has ended"])[-1], 300).rstrip(".")
    return f"{last}." if last.endswith(" there") else f"{last}. Check the host with {login}."


def has_shared_connection(destination: Destination) -> bool:
    """Returns whether the user keeps a connection there that other commands may use."""
    return _control(destination, "check") is not None


def _command(destination: Destination, *options: str) -> list[str]:
    *own, place = destination.words
    return ["ssh", *(f"-o{setting}" for setting in _SETTINGS), *options, *own, "--", place]


def _control(destination: Destination, *request: str) -> str | None:
    """Returns the answer of the shared connection; None if the request has failed."""
    try:
        return subprocess.check_output(
            _command(destination, "-O", *request),
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=_CONTROL_S,
            text=True,
        )
    except OSError, subprocess.SubprocessError:
        return None


@cache
def _agent() -> bytes:
    folder = Path(agent.__file__).parent
    texts = dict.fromkeys(("fluffle", "fluffle.hosts", agent.__name__), "")
    texts |= {f"{agent.__name__}.{one.stem}": one.read_text("utf-8") for one in folder.glob("*.py")}
    return f"{texts[agent.__name__ + '.loader']}\nstart({json.dumps(texts)})\n".encode()


class Line(NamedTuple):
    """A line that ssh has printed."""

    text: str
    is_error: bool


class SshConnection:
    """A process of ssh. Neither it nor the ssh of a jump host outlives this process."""

    def __init__(self, destination: Destination, address: tuple[str, int], shared: bool) -> None:
        """address: where the tunnel leads. shared: whether to use the user's shared connection.
        Raises: OSError.
        """
        self._address = address
        #: The tunnel's port on the host, when it is known.
        self.port: int | None = None
        tunnel = ["-R", f"127.0.0.1:0:[{address[0]}]:{address[1]}"]
        command = _command(destination, "-T", "-oControlPath=none", *tunnel)
        closing = ["true"]
        if shared:
            command = _command(destination, "-T")
            closing = _command(destination, "-O", "cancel", *tunnel)
            numbers = (_control(destination, "forward", *tunnel) or "").split()
            self.port = int(numbers[-1]) if numbers and numbers[-1].isdecimal() else None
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
            ["/bin/sh", "-c", _GUARD, str(self._ssh.pid), *closing],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._closing = threading.Lock()
        #: None: stdout or stderr has ended.
        self._lines: queue.Queue[Line | None] = queue.Queue()
        self._open_streams = 2
        for stream, is_error in ((self._ssh.stdout, False), (self._ssh.stderr, True)):
            threading.Thread(target=self._read, args=(stream, is_error), daemon=True).start()
        if shared and self.port is None:
            self._lines.put(Line(NO_TUNNEL, True))

    @property
    def has_ended(self) -> bool:
        """Whether ssh has ended, and ``next_line`` has returned all its lines."""
        return not self._open_streams

    def next_line(self, timeout_s: float) -> Line | None:
        """Returns None if no line comes in time."""
        try:
            line = self._lines.get(timeout=timeout_s)
        except queue.Empty:
            return None
        if line is None:
            self._open_streams -= 1
        return line

    def take_port(self, line: str) -> bool:
        """If this line of ssh names the tunnel's port, keep it, and return True."""
        found = _PORT.search(line)
        if found is None or (found[2], int(found[3])) != self._address:
            return False
        self.port = int(found[1])
        return True

    def start_agent(self) -> None:
        """Call this when the command has printed ``BEGUN``."""
        self._write(_agent())

    def send(self, kind: bytes, content: bytes = b"") -> bool:
        """Send a frame to the agent. Returns False if the connection has ended."""
        return self._write(HEADER.pack(kind, len(content)) + content)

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
                with suppress(subprocess.TimeoutExpired):
                    self._guard.communicate(timeout=_CONTROL_S)
                self._guard.kill()
                self._guard.wait()
                self._ssh.wait()

    def _write(self, content: bytes) -> bool:
        assert self._ssh.stdin is not None
        try:
            self._ssh.stdin.write(content)
            self._ssh.stdin.flush()
        except OSError, ValueError:  # the output says why
            return False
        return True

    def _read(self, stream: IO[bytes], is_error: bool) -> None:
        with stream:
            for line in stream:
                if text := line.decode(errors="replace").rstrip():
                    self._lines.put(Line(text, is_error))
        self._lines.put(None)
