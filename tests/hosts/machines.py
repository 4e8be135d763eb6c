"""Hosts for tests: each is a real sshd of an ordinary user, with a home folder of its own.

nss_wrapper gives each server its own list of users, so that no account is needed, and the user
nobody has a shell.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from fluffle.broker.admin.private_server import free_tcp_ports
from tests.integration.processes import wait_until

SSHD = shutil.which("sshd", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
_LIBRARIES = ("lib/*/libnss_wrapper.so", "lib*/libnss_wrapper.so")
NSS_WRAPPER = next((file for pattern in _LIBRARIES for file in Path("/usr").glob(pattern)), None)
USER = "renter"
_NOBODY = 65534
UID, GID = (os.getuid(), os.getgid()) if os.getuid() else (_NOBODY, _NOBODY)
#: pip on a host reaches the same index as pip here.
_OF_PIP = ("PIP_", "SSL_CERT_", "REQUESTS_CA_", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")


def own(*paths: Path) -> None:
    """Give these files to the hosts' user."""
    for path in paths:
        os.chown(path, UID, GID, follow_symlinks=False)


def new_folder() -> Path:
    """Returns a folder that the hosts' user can reach, unlike root's ``tmp_path``."""
    folder = Path(tempfile.mkdtemp(prefix="fluffle-hosts-"))
    own(folder)
    return folder


def new_key(file: Path) -> str:
    """Make a key; returns its public part."""
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", file], check=True)
    return Path(f"{file}.pub").read_text()


class Machine:
    """A host."""

    def __init__(
        self,
        folder: Path,
        authorized: str,
        settings: Sequence[str] = (),
        variables: dict[str, str] | None = None,
        address: str = "127.0.0.1",
    ) -> None:
        """authorized: the public key that may log in. settings: lines of sshd_config."""
        self.name = folder.name
        self.folder = folder
        self.home = folder / "my home"
        self.cache = self.home / ".cache" / "fluffle" / "hosts"
        self.cache.mkdir(parents=True)
        self.address = address
        (self.port,) = free_tcp_ports(1)
        self.key = new_key(folder / "key")
        (folder / "authorized").write_text(authorized)
        (folder / "passwd").write_text(f"{USER}:x:{UID}:{GID}::{self.home}:/bin/sh\n")
        (folder / "group").write_text(f"{USER}:x:{GID}:\n")
        environment = {k: v for k, v in os.environ.items() if k.upper().startswith(_OF_PIP)}
        environment |= {
            "PATH": f"{sys.base_prefix}/bin:/usr/bin:/bin",
            "PIP_NO_CACHE_DIR": "1",
            "TMPDIR": str(self.home),
            **(variables or {}),
        }
        lines = [
            *settings,
            f"ListenAddress {address}:{self.port}",
            f'HostKey "{folder / "key"}"',
            f'AuthorizedKeysFile "{folder / "authorized"}"',
            "SetEnv " + " ".join(f'"{name}={value}"' for name, value in environment.items()),
            # A login script that prints must not disturb the protocol.
            'ForceCommand printf Welcome; eval "$SSH_ORIGINAL_COMMAND"',
            *("PidFile none", "StrictModes no", "UsePAM no", "PasswordAuthentication yes"),
        ]
        (folder / "sshd_config").write_text("\n".join(lines) + "\n")
        own(folder, *folder.rglob("*"))
        self._server: subprocess.Popen[bytes] | None = None

    def start(self, under: Sequence[str] = ()) -> None:
        """Returns when the server listens. under: a program that root starts it with."""
        users = {f"NSS_WRAPPER_{name.upper()}": self.folder / name for name in ("passwd", "group")}
        become = ["setpriv", f"--reuid={UID}", f"--regid={GID}", "--clear-groups"]
        variables = [f"{name}={value}" for name, value in users.items()]
        command = ["env", f"LD_PRELOAD={NSS_WRAPPER}", *variables, str(SSHD), "-D", "-e"]
        log = self.folder / "sshd.log"
        with log.open("wb") as out:
            self._server = subprocess.Popen(
                [*under, *become * (not os.getuid()), *command, "-f", self.folder / "sshd_config"],
                stdin=subprocess.DEVNULL,
                stderr=out,
                cwd=self.folder,
            )
        server = self._server
        wait_until(lambda: "listening" in log.read_text() or server.poll() is not None)
        assert server.poll() is None, log.read_text()

    def sessions(self) -> list[psutil.Process]:
        """Returns the processes of sshd that serve connections."""
        children = psutil.Process(self._server.pid).children(True) if self._server else []
        return [child for child in children if _is(lambda: "sshd" in child.name())]  # noqa: B023

    def processes(self, word: str = "") -> list[psutil.Process]:
        """Returns what logins have started here, if it has this word in its command line."""

        def is_wanted(one: psutil.Process) -> bool:
            is_here = one.environ().get("HOME") == str(self.home)
            return is_here and word in " ".join(one.cmdline())

        return [one for one in psutil.process_iter() if _is(lambda: is_wanted(one))]  # noqa: B023

    def workers(self) -> list[psutil.Process]:
        return self.processes("--on-host")

    def switch_off(self) -> None:
        """End the server and all that it has started, as a loss of power does."""
        running = [*self.sessions(), *self.processes()]
        if self._server is not None:
            self._server.kill()
            self._server.wait()
            self._server = None
        for process in running:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def entry(self) -> str:
        """Returns this host's part of the centre's ~/.ssh/config."""
        return f"Host {self.name}\n HostName {self.address}\n Port {self.port}\n User {USER}\n"


def _is(true) -> bool:
    try:
        return bool(true())
    except psutil.Error, OSError:  # it has ended, or belongs to another user
        return False


class Rental:
    """Several hosts, and the configuration with which the centre's ssh reaches them."""

    def __init__(self, environments: Path | None = None) -> None:
        """environments: the folder in which all hosts install, so that only one needs the time."""
        self.folder = new_folder()
        self.machines: list[Machine] = []
        self.config = self.folder / "config"
        self._environments = environments
        self._key = new_key(self.folder / "id")
        self.config.write_text(
            f'IdentityFile "{self.folder / "id"}"\nIdentitiesOnly yes\nIdentityAgent none\n'
            f'UserKnownHostsFile "{self.folder / "known_hosts"}"\n'
        )

    def add(
        self, name: str, *settings: str, is_known: bool = True, key: str = "", **others
    ) -> Machine:
        """Returns a new host, whose server does not run yet. key: replaces the centre's."""
        machine = Machine(self.folder / name, key or self._key, settings, **others)
        self.machines.append(machine)
        if self._environments is not None:
            (machine.cache / "envs").symlink_to(self._environments)
        with self.config.open("a") as config, (self.folder / "known_hosts").open("a") as known:
            config.write(machine.entry())
            known.write(f"[{machine.address}]:{machine.port} {machine.key}" * is_known)
        return machine

    def started(self, name: str, *settings: str, **others) -> Machine:
        """As ``add``, but the server runs."""
        machine = self.add(name, *settings, **others)
        machine.start()
        return machine

    def file(self, *machines: Machine) -> Path:
        """Returns a file for --hosts. Default: with all hosts."""
        file = self.folder / "hosts.txt"
        lines = [f'ssh -F "{self.config}" {one.name}\n' for one in machines or self.machines]
        file.write_text("".join(lines))
        return file

    def close(self) -> None:
        for machine in self.machines:
            machine.switch_off()
        shutil.rmtree(self.folder, ignore_errors=True)
