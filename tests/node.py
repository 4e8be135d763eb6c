"""A private server for tests, with a ``rabbitmqctl`` process that keeps running."""

import subprocess
import time
from functools import cached_property

from fluffle.broker.admin import private_server
from tests.rabbitmqctl import Rabbitmqctl, archive_of

#: A server loads a thousand modules when it starts, and looks for each in a hundred folders, one
#: after the other. These applications have most of the modules, so their folders come first.
_LOADED = "xmerl,ssl,osiris,cuttlefish,rabbitmq_prelaunch,compiler,mnesia,ra,kernel,stdlib,rabbit"
_FIRST = (
    "[code:add_patha(filename:join(Folder,ebin))"
    f"||Name<-[{_LOADED},rabbit_common],Folder<-[code:lib_dir(Name)],is_list(Folder)]"
)


class Node(private_server.Node):
    """A server that starts with less work, and runs commands in milliseconds."""

    @cached_property
    def _commands(self) -> Rabbitmqctl:
        folder = self.folder / "rabbitmqctl"
        return Rabbitmqctl(self._scripts, self._environment(), folder)

    def ctl(self, *arguments: str) -> str:
        """Run ``rabbitmqctl``; returns its output."""
        if not archive_of(self._scripts).exists():
            return super().ctl(*arguments)
        return self._commands(*arguments)

    def sh(self, script: str, own_program: bool = False) -> subprocess.CompletedProcess[str]:
        """Pipe a script into sh with rabbitmqctl on the PATH, as on the broker's machine.

        own_program: start RabbitMQ's own rabbitmqctl for each line, which takes a second.
        """
        here = self._environment()
        own_program = own_program or not archive_of(self._scripts).exists()
        programs = self._scripts if own_program else self._commands.folder
        here["PATH"] = f"{programs}:{here['PATH']}"
        return subprocess.run(["sh", "-e"], input=script, env=here, capture_output=True, text=True)

    def run_out_of_memory(self) -> None:
        """Returns when the connections were told. Until then, a message would still pass."""
        self.ctl("set_vm_memory_high_watermark", "absolute", "1MB")
        while "memory" not in self.ctl("eval", "rabbit_alarm:get_alarms()."):
            time.sleep(0.05)
        self.ctl("list_connections", "state")  # each answers after it has read the alarm

    def has_connections(self) -> bool:
        return bool(self.ctl("list_connections", "--no-table-headers").strip())

    def clear(self) -> None:
        """Remove everything from the server: queues, policies and users."""
        self.ctl("delete_vhost", "/")
        self.ctl("add_vhost", "/")
        self.ctl("set_permissions", private_server.USER, ".*", ".*", ".*")
        listed = self.ctl("list_users", "--no-table-headers").splitlines()
        for name in {line.split("\t")[0] for line in listed} - {private_server.USER}:
            self.ctl("delete_user", name)

    def stop(self) -> None:
        """Stop the server and its ``rabbitmqctl`` process."""
        if "_commands" in self.__dict__:
            self.__dict__.pop("_commands").close()
        super().stop()

    def _environment(self) -> dict[str, str]:
        environment = super()._environment()
        # One scheduler is enough here, and several would spend much time waking each other.
        environment["ERL_AFLAGS"] += f" +S 1:1 -eval {_FIRST}"
        # By default, the scheduler of every server would be bound to the first core.
        environment["RABBITMQ_SCHEDULER_BIND_TYPE"] = "u"
        return environment
