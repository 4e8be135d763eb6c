"""Reads the file of ``--hosts``, which has one SSH destination on each line.

A line is ``HOST``, ``USER@HOST``, ``USER@HOST:PORT`` or ``ssh://USER@HOST:PORT``, and may begin
with ``ssh``. A forwarding with ``-L`` is left out. As in a shell, ``NAME=VALUE`` before it sets an
environment variable on this host, and a line ``export NAME`` or ``export NAME=VALUE`` on all hosts.

A line may have the options ``-p``, ``-l``, ``-i``, ``-J`` and ``-F``. Other settings belong in
``~/.ssh/config``.
"""

import logging
import os
import re
import shlex
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import Path

import webencodings

from fluffle.base.errors import UserError, printable

_log = logging.getLogger(__name__)

#: ssh puts the names of users and hosts into the shell commands of ``ProxyCommand``, so these names
#: have no character that means something to a shell. None begins with a hyphen, as an option does.
_USER = r"\w[\w.@-]*"
_HOST = r"(?:\w[\w.-]*|\[[0-9A-Fa-f:.]+\])"
_IPV6 = r"[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:.]*"
_PLACE = rf"(?:ssh://)?(?:(?P<user>{_USER})@)?(?P<host>{_IPV6}|{_HOST})(?::(?P<port>\d+))?/?"
_JUMP = rf"(?:{_USER}@)?{_HOST}(?::\d+)?"
#: The options of ssh that a line may have, and their values.
_OPTIONS = {"-p": r"\d+", "-l": _USER, "-J": rf"{_JUMP}(?:,{_JUMP})*", "-i": ".+", "-F": ".+"}
_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
#: On a host, these variables name what Fluffle has put there.
_OURS = re.compile(r"PYTHON(PATH|HOME)|FLUFFLE_(BROKER|TASK|TASK_DATA|ENGINE|LOG_\w+)")


@dataclass(frozen=True)
class Destination:
    """A machine, and how ssh reaches it."""

    #: An address, a name, or an alias of ssh's configuration.
    host: str
    user: str = ""
    port: int = 0
    #: Further options of ssh, with their values.
    options: tuple[str, ...] = ()
    #: The names and values of environment variables. They may be secret.
    variables: tuple[tuple[str, str], ...] = field(default=(), repr=False)

    def __str__(self) -> str:
        host = f"[{self.host}]" if self.port and ":" in self.host else self.host
        return (f"{self.user}@" if self.user else "") + host + (f":{self.port}" * bool(self.port))

    @property
    def words(self) -> list[str]:
        """The arguments with which ssh logs in there."""
        port = ["-p", str(self.port)] if self.port else []
        return [*self.options, *port, f"{self.user}@{self.host}" if self.user else self.host]


class HostsFile:
    """The hosts that a file names. The user may edit it during a run."""

    def __init__(self, file: str | Path) -> None:
        """Raises: UserError, also if the file names no host."""
        if not isinstance(file, str | Path):
            raise UserError(
                "hosts must name a file. Write one SSH destination on each of its lines."
            )
        self.path = path = Path(file)
        self._absolute = path.absolute()
        try:
            self._content = self._last_seen = path.read_bytes()
        except OSError as error:
            raise UserError(
                f"--hosts {path}: {error.strerror}. Name a file with one SSH destination on each "
                "line."
            ) from None
        #: Each destination, once.
        self.destinations = _destinations_in(self._content, path)
        if not self.destinations:
            raise UserError(
                f"{path} names no host. Write one on each line, such as root@192.0.2.7."
            )

    def look_again(self) -> None:
        """Update ``destinations``. A change counts when it is seen twice, because an editor may be
        writing. After a mistake, the hosts stay as they are.
        """
        try:
            content = self._absolute.read_bytes() if self._absolute.is_file() else self._content
        except OSError:
            return
        is_settled, self._last_seen = content == self._last_seen, content
        if is_settled and content != self._content:
            self._content = content
            try:
                self.destinations = _destinations_in(content, self.path)
            except UserError as error:
                _log.warning(f"The hosts stay as they are. {error}")


def _destinations_in(content: bytes, file: Path) -> tuple[Destination, ...]:
    text, _ = webencodings.decode(content, webencodings.UTF8)  # PowerShell saves UTF-16
    found: dict[Destination, int] = {}
    exported: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(), 1):
        try:
            words = shlex.split(re.sub(r"(^|\s)#.*", "", line))
            if len(words) > 1 and words[0] == "export" and not words[1].startswith("-"):
                exported |= map(_variable, words[1:])
            elif words and (first := found.setdefault(_host(words), number)) != number:
                _log.warning(f"{file}: line {number} repeats line {first}, so it adds no worker.")
        except ValueError as error:
            raise UserError(f"{file}, line {number}: {error}") from None
    return tuple(
        replace(one, variables=tuple(sorted((exported | dict(one.variables)).items())))
        for one in found
    )


def _variable(word: str) -> tuple[str, str]:
    """Raises: ValueError. Its text repeats no value."""
    name, has_value, value = word.partition("=")
    if not re.fullmatch(_NAME, name):
        raise ValueError("write export NAME to pass on a variable, or export NAME=VALUE.")
    if _OURS.fullmatch(name):
        raise ValueError(f"Fluffle sets {name} on the hosts itself. Remove it.")
    if re.search(r"\$[{(A-Za-z_]", value):
        raise ValueError(
            "a $ in this file is not replaced. For the host's home, begin the value with ~/. For "
            f"a value of your shell, set {name} there, and write export {name}."
        )
    if not has_value and name not in os.environ:
        raise ValueError(f"{name} is not set here. Export it in your shell, or write {name}=VALUE.")
    return name, value if has_value else os.environ[name]


def _host(words: list[str]) -> Destination:
    settings = list(takewhile(lambda word: re.match(f"{_NAME}=", word), words))
    if len(settings) == len(words):
        raise ValueError("this line has no host. For all hosts, begin it with export.")
    variables = tuple(map(_variable, settings))
    return replace(_destination(words[len(settings) :]), variables=variables)


def _destination(words: list[str]) -> Destination:
    """Raises: ValueError. Its text repeats no further word, because this may be a password."""
    rest = iter(words[1:] if words[0] == "ssh" else words)
    options: dict[str, str] = {}
    places = []
    for word in rest:
        if not word.startswith("-"):
            places.append(word)
            continue
        flag = word[:2]
        if flag == "-L":  # rental sites add a forwarding for Jupyter to the line that they show
            forwarding = printable(word[2:] or next(rest, ""), 80)
            _log.info(f"The hosts' workers need no -L {forwarding}, so Fluffle leaves it out.")
            continue
        if flag not in _OPTIONS:
            raise ValueError(
                f"a line can have only the options {', '.join(_OPTIONS)} of ssh. Remove "
                f"{printable(flag, 8)}, or move its setting to ~/.ssh/config."
            )
        value = word[2:] or next(rest, "")
        if flag in options or not re.fullmatch(_OPTIONS[flag], value, re.ASCII):
            raise ValueError(f"{flag} needs one valid value. Write it as you would for ssh.")
        options[flag] = os.path.expanduser(value)
    place = re.fullmatch(_PLACE, places[0], re.ASCII) if len(places) == 1 else None
    if place is None:
        raise ValueError(
            "this is not one SSH destination. Write root@192.0.2.7, ssh -p 2222 root@192.0.2.7, or "
            "a name from ~/.ssh/config."
        )
    if (place["user"] and "-l" in options) or (place["port"] and "-p" in options):
        raise ValueError("the user or the port is named twice. Remove -l or -p.")
    port = place["port"] or options.pop("-p", None)
    if port is not None and not 0 < int(port) < 2**16:
        raise ValueError(f"there is no port {port}. Write one from 1 to 65535.")
    user = place["user"] or options.pop("-l", "")
    others = tuple(word for option in sorted(options.items()) for word in option)
    return Destination(place["host"].strip("[]"), user, int(port or 0), others)
