"""A private RabbitMQ server: a child process with its own ports, folder and name.

Any user can run several such servers at the same time. When the process that started a server ends
or is killed, the server ends, too. For this purpose, a shell waits on a pipe that the process keeps
open. When the process is gone, the pipe closes. The shell then kills its whole process group, which
contains the server and epmd (Erlang's name service, one for each node).

Other users of the machine have no access. The server listens only on the loopback interface. The
password and Erlang's cookie are random. Only the owner can read the folder, and there is no user
``guest``.
"""

import atexit
import contextlib
import json
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

import pika
from pika.adapters.utils.connection_workflow import AMQPConnectorException

from fluffle.base.errors import UserError
from fluffle.broker.admin.definitions import definitions_of
from fluffle.broker.admin.permissions import Rights
from fluffle.broker.errors import OTHER_RELEASE, BrokerUnreachable, refuses_workers
from fluffle.broker.rabbitmq.amqp.pika_internals import server_properties

#: The user of a private node who may do everything.
USER = "fluffle"
CONF = Path(__file__).with_name("rabbitmq.conf")

#: The variable with the folder of RabbitMQ's scripts, for machines with several servers.
SCRIPTS = "FLUFFLE_RABBITMQ"
#: Where packages install the plain scripts. These folders are searched before those in PATH,
#: because Debian's /usr/sbin/rabbitmq-server is a wrapper that changes the user and the folder.
_SCRIPTS = ("/usr/lib/rabbitmq/bin", "/opt/rabbitmq/sbin", "/usr/local/sbin", "/opt/homebrew/sbin")

#: "$1" is the server's script, "$2" a temporary folder or empty, "$3" Python, and "$4" _REMOVE.
#: Descriptor 3 is used because a shell's background jobs have no stdin.
_WATCH = """
exec 3<&0
epmd -port "$ERL_EPMD_PORT" -address 127.0.0.1 3<&- &
"$1" 3<&- &
server=$!
trap 'kill -TERM $server' TERM
{ read -r _ <&3; [ -z "$2" ] || "$3" -I -S -c "$4" "$2"; kill -KILL 0; } &
wait $server
wait $server
kill -KILL 0
"""
#: A server that still runs would make its log's folder again, so this program ends it first.
_REMOVE = """
import os, shutil, signal, sys, time
group = os.getpgrp()
os.setsid()
os.killpg(group, signal.SIGKILL)
time.sleep(0.5)
shutil.rmtree(sys.argv[1], ignore_errors=True)
"""


def find_server() -> Path:
    """Returns the folder of RabbitMQ's scripts. Raises: UserError if no server is installed."""
    on_path = shutil.which("rabbitmq-server")
    chosen_folder = os.environ.get(SCRIPTS)
    # Conda's program is a link to a wrapper that changes the folder, beside the plain script.
    programs = (os.path.realpath(on_path), on_path) if on_path else ()
    usual_folders = [*_SCRIPTS, *map(os.path.dirname, programs)]
    folders = [chosen_folder] if chosen_folder else usual_folders
    for folder in folders:
        if os.access(os.path.join(folder, "rabbitmq-server"), os.X_OK):
            return Path(folder)
    if chosen_folder:
        raise UserError(f"{SCRIPTS} is {chosen_folder}, but this folder has no rabbitmq-server")
    raise UserError(
        "no RabbitMQ server is installed on this machine: install one (Debian and Ubuntu: "
        "apt-get install rabbitmq-server; macOS: brew install rabbitmq; without root: conda "
        "install -c conda-forge rabbitmq-server), or give the URL of a running broker"
    )


#: Sockets that mark the latest ports as reserved by this process. Ports that were reserved earlier
#: need no mark, because servers already use them.
_reserved: deque[socket.socket] = deque()
_MOST_RESERVED = 64


class Node:
    """A RabbitMQ server on this machine. In a ``with`` block, it runs until the block ends."""

    #: The address on which all ports listen.
    host = "127.0.0.1"

    def __init__(
        self,
        folder: Path | None = None,
        *,
        settings: Mapping[str, str] | None = None,
        plugins: Sequence[str] = (),
        management: bool = False,
        users: Mapping[str, tuple[str, Rights]] | None = None,
        start_timeout_s: float = 180.0,
    ) -> None:
        """folder: keeps the data between starts. Default: a temporary folder.
        settings: lines of rabbitmq.conf that replace the default ones or add to them.
        plugins: names of RabbitMQ's own plugins.
        management: with RabbitMQ's UI at ``management_url`` (starts a few seconds slower).
        users: the password and the rights of further users, by name.
        Raises: UserError if no server is installed.
        """
        self._scripts = find_server()
        self._temporary = folder is None
        # An absolute path, because the server runs in another folder.
        self.folder = (folder or Path(tempfile.mkdtemp(prefix="fluffle-rabbitmq-"))).resolve()
        self._start_timeout_s = start_timeout_s
        self._has_users = bool(users)
        self._version = ""
        self._process: subprocess.Popen[bytes] | None = None
        self.tcp_port, self._dist_port, self._epmd_port, self._ui_port = free_tcp_ports(4)
        lines = dict(
            line.split(" = ", 1) for line in CONF.read_text().splitlines() if " = " in line
        )
        if management:
            ui = {"port": str(self._ui_port), "ip": self.host}
            lines |= {f"management.tcp.{key}": value for key, value in ui.items()}
        lines |= settings or {}
        self._wal_bytes = lines["raft.wal_max_size_bytes"]
        for name in (".", "data", "log"):
            (self.folder / name).mkdir(mode=0o700, parents=True, exist_ok=True)
        self.folder.chmod(0o700)
        # If an earlier release made the data, there is a user ``guest``, which must be deleted.
        self._has_guest = (
            any((self.folder / "data").iterdir()) and not (self.folder / "password").exists()
        )
        self._password = _load_or_create_secret(self.folder / "password")
        _load_or_create_secret(self.folder / ".erlang.cookie")
        lines |= {"default_user": USER, "default_pass": self._password}
        if users:
            lines["load_definitions"] = self._define(users)
        conf = "".join(f"{key} = {value}\n" for key, value in lines.items())
        _write(self.folder / "rabbitmq.conf", conf)
        enabled = list(plugins)
        if management:
            enabled.append("rabbitmq_management")
        (self.folder / "enabled_plugins").write_text(f"[{','.join(enabled)}].\n")
        (self.folder / "rabbitmq-env.conf").write_text("")

    @property
    def url(self) -> str:
        """The URL for ``RabbitMQBroker``, with the password."""
        return self.url_with_login(USER, self._password)

    def url_with_login(self, user: str, password: str) -> str:
        """Returns the URL for one of the further users."""
        return f"amqp://{user}:{password}@{self.host}:{self.tcp_port}/%2F"

    @property
    def management_url(self) -> str:
        """The URL of RabbitMQ's UI, if ``management=True``. User and password are as in ``url``."""
        return f"http://{self.host}:{self._ui_port}"

    @property
    def is_running(self) -> bool:
        """Whether the server was started and has not ended."""
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the server; returns when it answers. Raises: BrokerUnreachable if it does not;
        UserError if its release would refuse the further users.
        """
        log = self.folder / "log" / "console.log"
        server = self._scripts / "rabbitmq-server"
        remove = str(self.folder) if self._temporary else ""
        with log.open("wb") as out:
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", _WATCH, "sh", server, remove, sys.executable, _REMOVE],
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=subprocess.STDOUT,
                env=self._environment(),
                cwd=self.folder,
                start_new_session=True,
            )
        deadline = time.monotonic() + self._start_timeout_s
        while not self._answers():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise BrokerUnreachable(self._start_failure_text(log))
            if self._has_guest and self._listens():
                self._replace_guest()
            time.sleep(0.05)
        if self._has_guest:  # with further users, the login has worked at once
            self._replace_guest()
        if self._has_users and (refusal := refuses_workers(self._version)):
            self.stop()
            raise UserError(
                f"{refusal}: {OTHER_RELEASE}. {SCRIPTS} names the folder of its scripts."
            )

    def stop(self) -> None:
        """Stop the server cleanly, and remove a temporary folder. May be called twice."""
        if self._process is not None and not self._temporary:
            self._process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):  # then kill() ends it
                self._process.wait(30)
        self.kill()
        if self._temporary:
            shutil.rmtree(self.folder, ignore_errors=True)

    def signal(self, number: int) -> None:
        """Send a signal to the server and all its processes."""
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):  # it has ended by itself
                os.killpg(self._process.pid, number)

    def kill(self) -> None:
        """Kill the server, as suddenly as a loss of power. ``start`` continues with its data."""
        self.signal(signal.SIGKILL)
        process = self._process
        self._process = None
        if process is None:
            return
        process.wait()
        assert process.stdin is not None
        process.stdin.close()

    def ctl(self, *arguments: str) -> str:
        """Run ``rabbitmqctl`` with these arguments; returns its output."""
        command = [str(self._scripts / "rabbitmqctl"), "--quiet", *arguments]
        return subprocess.run(
            command, env=self._environment(), check=True, capture_output=True, text=True
        ).stdout

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def _environment(self) -> dict[str, str]:
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("RABBITMQ_")}
        return inherited | {
            "HOME": str(self.folder),  # the folder of Erlang's cookie
            # Connections between nodes and rabbitmqctl stay on this machine.
            "ERL_AFLAGS": f"-kernel inet_dist_use_interface {{{self.host.replace('.', ',')}}}",
            "ERL_EPMD_ADDRESS": self.host,
            "ERL_EPMD_PORT": str(self._epmd_port),
            # RabbitMQ 4.3 reads this setting for quorum queues. It is not in rabbitmq.conf, because
            # older servers would then not start.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
                f"-rabbit quorum_wal_max_size_bytes {self._wal_bytes}"
            ),
            "RABBITMQ_NODENAME": "fluffle@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": self.host,
            "RABBITMQ_NODE_PORT": str(self.tcp_port),
            "RABBITMQ_DIST_PORT": str(self._dist_port),
            "RABBITMQ_MNESIA_BASE": str(self.folder / "data"),
            "RABBITMQ_LOG_BASE": str(self.folder / "log"),
            "RABBITMQ_CONFIG_FILE": str(self.folder / "rabbitmq.conf"),
            "RABBITMQ_CONF_ENV_FILE": str(self.folder / "rabbitmq-env.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.folder / "enabled_plugins"),
        }

    def _listens(self) -> bool:
        try:
            socket.create_connection((self.host, self.tcp_port), 0.2).close()
        except OSError:
            return False
        return True

    def _define(self, users: Mapping[str, tuple[str, Rights]]) -> str:
        """Write the users into a file that the server reads when it starts. Returns its path."""
        # A server with such a file makes no default user.
        everybody = {**users, USER: (self._password, Rights(".*", ".*", ".*"))}
        rights = {name: granted for name, (_, granted) in everybody.items()}
        passwords = {name: password for name, (password, _) in everybody.items()}
        file = self.folder / "users.json"
        _write(file, json.dumps(definitions_of([], "/", rights, passwords)))
        # The server runs in this folder, whose name may have characters that rabbitmq.conf cannot.
        return file.name

    def _replace_guest(self) -> None:
        # Pass the password in a file, because other users of the machine could read a command line.
        user = {"name": USER, "password": self._password, "tags": ["administrator"]}
        everything = dict.fromkeys(("configure", "write", "read"), ".*")
        rights = {"user": USER, "vhost": "/", **everything}
        definitions = self.folder / "definitions.json"
        _write(definitions, json.dumps({"users": [user], "permissions": [rights]}))
        self.ctl("import_definitions", str(definitions))
        definitions.unlink()
        self.ctl("delete_user", "guest")
        self._has_guest = False

    def _start_failure_text(self, log: Path) -> str:
        log_text = log.read_text(errors="replace") if log.exists() else ""
        if "required feature flag" in log_text:
            return (
                "the private RabbitMQ did not start, because an older release of RabbitMQ wrote "
                f"the data in {self.folder}. Use the older release again, or delete the folder. "
                "If you delete the folder, updates that wait there are lost, and the aggregator "
                "sends their turns again"
            )
        return f"the private RabbitMQ did not start: see {log}"

    def _answers(self) -> bool:
        if not self._listens():
            return False
        try:
            with pika.BlockingConnection(pika.URLParameters(self.url)) as connection:
                self._version = str(server_properties(connection).get("version", ""))
        except OSError, pika.exceptions.AMQPError, AMQPConnectorException:
            return False
        return True


def _load_or_create_secret(file: Path) -> str:
    """Returns the secret in a file that only its owner can read. A new file gets a new secret."""
    if not file.exists():
        _write(file, secrets.token_hex(24))
    return file.read_text().strip()


def _write(file: Path, text: str) -> None:
    """Write a file that other users can never read."""
    file.unlink(missing_ok=True)
    with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as out:
        out.write(text)


def free_tcp_ports(count: int) -> list[int]:
    """Returns free TCP ports of this machine. These ports have lower numbers than those that the
    kernel uses for outgoing connections.

    A server needs seconds before it listens, and another process may look for ports in the
    meantime. RabbitMQ starts even if it cannot listen on one of its ports, and clients then reach a
    wrong server. To reserve a TCP port, this process therefore binds the UDP port with the same
    number.
    """
    ports: list[int] = []
    while len(ports) < count:
        port = random.SystemRandom().randrange(20_000, 32_000)
        mark = socket.socket(type=socket.SOCK_DGRAM)
        with socket.socket() as probe:
            try:
                mark.bind(("127.0.0.1", port))
                probe.bind(("127.0.0.1", port))
            except OSError:
                mark.close()
                continue
        _reserved.append(mark)
        ports.append(port)
    _release_ports(keep=_MOST_RESERVED)
    return ports


@atexit.register
def _release_ports(keep: int = 0) -> None:
    """Close the oldest marks. Python warns of each socket that it has to close itself."""
    while len(_reserved) > keep:
        _reserved.popleft().close()
