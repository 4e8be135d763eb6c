"""The printed commands with RabbitMQ's own ``rabbitmqctl``, which decides by its arguments whether
it reads its input. The faster one of the other tests does not show this.
"""

import json
import shlex

import pytest
from typer.testing import CliRunner

from fluffle.broker.admin.definitions import SITE_LIMITS
from fluffle.commands.app import app

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]


def test_a_piped_script_runs_to_its_end(server, tmp_path, monkeypatch):
    # Given a federation whose name has "encode", a command of rabbitmqctl that reads its input
    invite = ["site", "invite", "east", str(tmp_path), "--broker", "amqp://localhost/%2F"]
    invite += ["--federation", "autoencoder", "--out", str(tmp_path / "east.json")]
    script = CliRunner().invoke(app, invite, catch_exceptions=False).stdout
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    # When more follows than sh reads at once
    done = server.sh(script.replace("\n", f"\n{' ' * 20_000}") + "echo ended\n", own_program=True)
    # Then each line has run, and no file is left
    assert done.returncode == 0, done.stderr
    assert done.stdout.endswith("ended\n")
    assert "autoencoder.site.east" in server.ctl("list_exchanges", "name")
    assert json.loads(server.ctl("list_user_limits", "--user", "east")) == SITE_LIMITS
    assert not [*temporary.iterdir()]


def test_a_removal_as_the_words_of_a_command(server):
    server.ctl("add_user", "east", "word")
    line = CliRunner().invoke(app, ["broker", "remove", "east"]).stdout
    done = server.sh(f"$(echo {shlex.quote(line)})", own_program=True)
    assert done.returncode == 0, done.stderr
    assert "east" not in server.ctl("list_users").split()


@pytest.mark.nightly
def test_several_removals_in_one_shell(server):
    names = ["autoencoder", "east", "west"]
    for name in names:
        server.ctl("add_user", name, "word")
    lines = [CliRunner().invoke(app, ["broker", "remove", name]).stdout for name in names]
    done = server.sh((" " * 20_000).join(lines), own_program=True)
    assert done.returncode == 0, done.stderr
    assert not {*names} & {*server.ctl("list_users").split()}
