"""The usual learning rate would destroy a pretrained model that has no adapter."""

import pytest
from typer.testing import CliRunner

from fluffle import UserError
from fluffle.commands.app import app


@pytest.mark.parametrize("command", ["aggregator --out run", "study propose --purpose Chats."])
def test_a_command_that_loads_no_model_asks_for_the_rate(tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "chats.py").write_text("Chats = fl.language_task('base', 'chats.jsonl')")
    (tmp_path / "chats.toml").write_text(
        '[task]\nname = "chats.py:Chats"\nclients = 0\n[participation]\nresidents = ["a", "b"]'
    )
    words = [*command.split(), "chats.toml", "--broker", "amqp://127.0.0.1:1"]
    with pytest.raises(UserError, match=r"Set training\.learning_rate"):
        CliRunner().invoke(app, words, catch_exceptions=False)
