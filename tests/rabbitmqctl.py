"""A ``rabbitmqctl`` that stays: RabbitMQ's own commands in one Erlang machine, started once a node.

Each start of ``rabbitmqctl`` costs a second of CPU, a command in a machine that runs some
milliseconds. ``python tests/rabbitmqctl.py PORT add_user …`` is that command for scripts.
"""

import os
import shlex
import socket
import subprocess
import sys
import time
import zipfile
from collections.abc import Mapping
from pathlib import Path

#: Erlang's own way to load what the archive ``rabbitmqctl`` has. In newer releases, each
#: application has its own folder there.
_START = """
. "$0/rabbitmq-env"
_rmq_env_set_erl_libs
exec erl +B -noshell -hidden -pa "$1" "$1"/*/ebin -eval "$2" -extra "$ESCRIPT_DIR/rabbitmqctl"
"""
#: Elixir: a connection is a command. Its arguments and its input come, its exit code and its output
#: go. The machine ends with the process that holds its stdin.
_SERVE = r"""
:logger.set_primary_config(:level, :error)
{:ok, _} = Application.ensure_all_started(:rabbitmqctl)
options = [:binary, packet: 4, active: false, ip: {127, 0, 0, 1}]
{:ok, listener} = :gen_tcp.listen(0, options)
{:ok, port} = :inet.port(listener)
# In newer releases, main ends the whole machine, and main1 is the command itself.
main = if RabbitMQCtl.module_info(:exports)[:main1], do: :main1, else: :main
serve = fn serve ->
  {:ok, caller} = :gen_tcp.accept(listener)
  {:ok, asked} = :gen_tcp.recv(caller, 0)
  [input | arguments] = String.split(asked, <<0>>)
  {:ok, terminal} = StringIO.open(input)
  {pid, ref} = spawn_monitor(fn ->
    Process.group_leader(self(), terminal)
    apply(RabbitMQCtl, main, [arguments])
  end)
  code = receive do
    {:DOWN, ^ref, :process, ^pid, {:shutdown, code}} when is_integer(code) -> code
    {:DOWN, ^ref, :process, ^pid, :normal} -> 0
    {:DOWN, ^ref, :process, ^pid, _} -> 70
  end
  {:ok, {_, said}} = StringIO.close(terminal)
  :ok = :gen_tcp.send(caller, [code, said])
  :gen_tcp.close(caller)
  serve.(serve)
end
spawn_link(fn -> serve.(serve) end)
IO.puts(port)
IO.read(:stdio, :line)
System.halt(0)
"""
#: In the output of a command that has found no running server.
_NOT_RUNNING = "to be running on the target node"
_ERLANG = (
    "application:ensure_all_started(elixir), "
    "'Elixir.Code':eval_string(unicode:characters_to_binary(os:getenv(\"SERVE\")))."
)


def archive_of(scripts: Path) -> Path:
    """The archive with RabbitMQ's commands. It is missing if the scripts are only wrappers."""
    return (scripts / "rabbitmqctl").resolve().parents[1] / "escript" / "rabbitmqctl"


class Rabbitmqctl:
    """The commands of one node."""

    def __init__(self, scripts: Path, environment: Mapping[str, str], folder: Path) -> None:
        """folder: of its own; it gets RabbitMQ's code, and a program ``rabbitmqctl`` for a PATH."""
        real = (scripts / "rabbitmqctl").resolve().parent
        with zipfile.ZipFile(archive_of(scripts)) as archive:
            archive.extractall(folder / "code")
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _START, real, folder / "code", _ERLANG],
            env={**environment, "RABBITMQ_SCRIPTS_DIR": str(real), "SERVE": _SERVE},
            cwd=folder,  # the current one may be a test's, which is deleted sooner
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._process.stdout is not None
        said = self._process.stdout.readline()
        assert said, "rabbitmqctl did not start: its errors are above"
        self._port = int(said)
        self.folder = folder
        program = folder / "rabbitmqctl"
        words = shlex.join([sys.executable, "-S", __file__, str(self._port)])
        program.write_text(f'#!/bin/sh\nexec {words} "$@"\n')
        program.chmod(0o700)

    def __call__(self, *arguments: str) -> str:
        """What the command prints. Raises: subprocess.CalledProcessError."""
        code, said = asked(self._port, "--quiet", *arguments)
        if code:
            error = subprocess.CalledProcessError(code, ["rabbitmqctl", *arguments], said)
            error.add_note(said)
            raise error
        return said

    def close(self) -> None:
        self._process.communicate()


def asked(port: int, *arguments: str, given: str = "") -> tuple[int, str]:
    """The exit code and the output of a command. given: its input.

    A command that fails without output, or because the server does not seem to run, runs again: a
    busy server may not have answered in time.
    """
    for _ in range(4):
        code, said = _asked(port, *arguments, given=given)
        if not code or (said and _NOT_RUNNING not in said):
            break
        time.sleep(1)
    return code, said


def _asked(port: int, *arguments: str, given: str) -> tuple[int, str]:
    text = "\0".join([given, *arguments]).encode()
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(len(text).to_bytes(4, "big") + text)
        with connection.makefile("rb") as answer:
            size = int.from_bytes(answer.read(4), "big")
            code, said = answer.read(1)[0], answer.read(size - 1)
    return code, said.decode()


if __name__ == "__main__":
    # Of a script that is piped into sh the input is the script: read it only for these commands.
    _, port, *words = sys.argv
    reads = len(words) == 2 and words[0] in ("add_user", "authenticate_user", "change_password")
    # The machine that runs the command has another input.
    words = [os.path.realpath(word) if word == "/dev/stdin" else word for word in words]
    code, said = asked(int(port), *words, given=sys.stdin.readline() if reads else "")
    sys.stdout.write(said)
    sys.exit(code)
