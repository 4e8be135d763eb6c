"""The service's end of a child: starts the process, waits for its replies, and ends it.

If the study is withdrawn or the site is killed, the child ends within a few seconds, and so do the
processes that it has started.
"""

import logging
import os
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.metadata import version
from subprocess import DEVNULL, PIPE
from typing import IO, NamedTuple, cast

from fluffle.base.errors import printable
from fluffle.schemas import DecodeError, UserError
from fluffle.site.training_process.framing import GREETING, frame_of, read_frame
from fluffle.site.training_process.output_relay import OutputRelay, strip_control_chars
from fluffle.site.training_process.protocol import (
    ChildRequest,
    Failure,
    LogLine,
    ProgressSnapshot,
    Value,
)
from fluffle.site.training_process.sandbox import CHILD, HIDDEN_LIBRARIES, Sandbox
from fluffle.worker.training.progress import mirroring

_log = logging.getLogger(__name__)

#: The time in seconds between two checks during a wait, and the time that a child has to end.
_CHECK_S = 0.25
_END_S = 3
#: This shell leads the child's process group. Its stdin closes however the service ends, and it
#: then ends the group: a job in a queue, a child that hangs in compiled code, a loader's processes.
_GUARD = f"trap '' TERM HUP; read line; kill -TERM 0; sleep {_END_S}; kill -KILL 0"
_MAX_LOG_LINE = 20_000
#: srun ends with code 1 after a kill for lack of memory, so only its text shows this cause.
_SLURM_OUT_OF_MEMORY = re.compile(r"task \d+: Out Of Memory|Detected \d+ oom[-_]kill")
LAUNCHER_RULE = (
    "A launcher must start one process, and must neither change nor redirect its stdout."
)


class Launch(NamedTuple):
    """How a site starts its child."""

    #: The command's prefix, such as ``srun --gres=gpu:1``, and the Python that follows it.
    launcher: tuple[str, ...] = ()
    python: str = sys.executable
    sandbox: Sandbox | None = None
    #: Whether the hub's libraries must use only their cache.
    is_offline: bool = False

    @property
    def command(self) -> list[str]:
        """The words of the command."""
        if self.sandbox is not None:
            return [*self.launcher, self.python, *self.sandbox.arguments()]
        # After python -m fluffle, a task can import from the current folder.
        path = [] if sys.path[0] == os.getcwd() else ["-P"]
        return [*self.launcher, self.python, *path, *CHILD]


class Interrupted(UserError):
    """The site no longer wants the result."""


class NotStarted(UserError):
    """The launcher or the sandbox has not started the child."""

    def __init__(self, why: str) -> None:
        super().__init__(f"the training process did not start: {why}")


class TaskFailed(UserError):
    """A child has not given the result. The text stays at the site, and ``kind`` may leave."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(text)
        self.kind = printable(kind, 100)


class ChildLost(TaskFailed):
    """The child had to be ended, or has ended. The next training gets a new one."""


class ChildEnded(ChildLost):
    """The child has ended by itself, or by a signal from outside."""


class InvalidReply(ChildLost):
    """The child has said what Fluffle's own code never says."""

    def __init__(self, why: str) -> None:
        super().__init__("an invalid reply", f"the training process gave an invalid reply: {why}")


class ChildProcess:
    """A ``Child`` in a process of its own."""

    def __init__(self, launch: Launch, check: Callable[[], None]) -> None:
        """Start the child, and wait until it runs. check: as in ``Child.ask``.

        Raises: NotStarted; UserError if it has another release.
        """
        self._check = check
        self._check_at = 0.0
        self._has_launcher = bool(launch.launcher)
        self._has_sandbox = launch.sandbox is not None
        self._is_busy = True
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD], stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL, process_group=0
        )
        try:
            self._process = subprocess.Popen(
                launch.command,
                bufsize=0,
                stdin=PIPE,
                stdout=PIPE,
                stderr=PIPE,
                env=os.environ | ({"HF_HUB_OFFLINE": "1"} if launch.is_offline else {}),
                process_group=self._guard.pid,
            )
        except OSError as error:
            self._end_group()
            raise NotStarted(
                f"{launch.command[0]}: {error.strerror}. Check launcher and python in site.toml."
            ) from None
        self._requests = cast(IO[bytes], self._process.stdin)
        self._replies = cast(IO[bytes], self._process.stdout)
        self._output = OutputRelay(cast(IO[bytes], self._process.stderr))
        os.set_blocking(self._requests.fileno(), False)
        try:
            self._await_greeting()
        except BaseException:
            self.close()
            raise

    @property
    def has_ended(self) -> bool:
        """See ``Child``."""
        return self._requests.closed or self._process.poll() is not None

    def ask[Reply: Value](
        self, request: ChildRequest[Reply], check: Callable[[], None]
    ) -> Reply | Failure:
        """See ``Child``. Raises: ChildLost without a valid reply."""
        self._check = check
        self._is_busy = True
        try:
            for piece in frame_of(request):
                self._write(memoryview(piece))
            reply = self._await(request.reply_type())
            self._is_busy = False
            return reply
        except EOFError, BrokenPipeError:
            raise self._cause_of_end() from None
        except DecodeError as error:
            why = f"{error}. {LAUNCHER_RULE}" if self._has_launcher else str(error)
            raise InvalidReply(why) from None
        finally:
            if self._is_busy:
                self.close()

    def close(self) -> None:
        """End the child and all processes that it has started."""
        if self._requests.closed:
            return
        self._requests.close()
        self._replies.close()
        if self._is_busy or self._exit_code() is None:
            self._signal(signal.SIGTERM)  # a launcher then ends its job
            self._exit_code()
        self._end_group()
        self._process.kill()  # it may have left its group
        self._exit_code()

    def _await_greeting(self) -> None:
        release = None
        while release is None:
            try:
                printed, greeting, rest = self._read_line().partition(GREETING)
            except EOFError:
                why = self._output.last_words() or f"exit code {self._exit_code()}"
                if self._has_sandbox and re.search("ImportError|No module named", why):
                    why = f"{why}. {HIDDEN_LIBRARIES}"
                raise NotStarted(why) from None
            self._output.show(printed.decode(errors="replace"))
            release = rest.decode(errors="replace") if greeting else None
        if release.strip() != version("fluffle"):
            raise UserError(
                f"the training process has Fluffle {printable(release, 40)}, but the site has "
                f"{version('fluffle')}. Install the same release for python in site.toml."
            )

    def _await[Reply: Value](self, kind: type[Reply]) -> Reply | Failure:
        with mirroring() as mirror:
            while True:
                value = read_frame(self._fill, (kind, Failure, ProgressSnapshot, LogLine))
                if isinstance(value, ProgressSnapshot):
                    mirror.show(value.beats, value.loop, value.step, value.places)
                elif isinstance(value, LogLine):
                    limits = value.model_dump(include={"kind", "every_s"}, exclude_none=True)
                    _log.log(
                        value.level,
                        "%s",
                        strip_control_chars(value.text[:_MAX_LOG_LINE]),
                        extra=limits,
                    )
                else:
                    return cast("Reply | Failure", value)

    def _read_line(self) -> bytes:
        line = bytearray()
        byte = bytearray(1)
        while byte != b"\n" and len(line) < _MAX_LOG_LINE:
            self._fill(memoryview(byte))
            line += byte
        return bytes(line)

    def _fill(self, buffer: memoryview) -> None:
        while buffer:
            self._wait_for(self._replies, select.POLLIN)
            count = os.readv(self._replies.fileno(), [buffer])
            if not count:
                raise EOFError
            buffer = buffer[count:]

    def _write(self, piece: memoryview) -> None:
        while piece:
            self._wait_for(self._requests, select.POLLOUT)
            with suppress(BlockingIOError):
                piece = piece[os.write(self._requests.fileno(), piece) :]

    def _wait_for(self, pipe: IO[bytes], event: int) -> None:
        """Raises: EOFError if the child has ended, even if another process holds the pipe."""
        poll = select.poll()
        poll.register(pipe, event)
        while True:
            if time.monotonic() >= self._check_at:
                self._check()
                self._check_at = time.monotonic() + _CHECK_S
            if poll.poll(1000 * _CHECK_S):
                return
            if self.has_ended:
                raise EOFError

    def _cause_of_end(self) -> ChildLost:
        code = self._exit_code()
        if code is None:
            return InvalidReply("it has closed its pipe")
        # Launchers and bubblewrap report a signal as a shell does.
        number = -code if code < 0 else code - 128
        if _SLURM_OUT_OF_MEMORY.search(self._output.last_words()) and self._has_launcher:
            number = signal.SIGKILL
        cause = {one.value: one.name for one in signal.Signals}.get(number, f"exit code {code}")
        advice = "If it has printed a reason, the lines before this one have it."
        if number == signal.SIGKILL:
            advice = (
                "Linux does this when memory runs out, and a cluster also at a job's time limit. "
                "Give it more, or ask the organiser for a smaller training.batch_size."
            )
        return ChildEnded(cause, f"the training process has ended with {cause}. {advice}")

    def _exit_code(self) -> int | None:
        """Waits only for a short time, because a process cannot end while its drive hangs."""
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(_END_S)
        return None

    def _signal(self, number: int) -> None:
        # Until the guard is waited for, no other group can get this id.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._guard.pid, number)

    def _end_group(self) -> None:
        self._signal(signal.SIGKILL)
        self._guard.communicate()
