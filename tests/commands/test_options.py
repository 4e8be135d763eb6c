"""What commands make of their options before they work."""

import os

import pytest
from typer.main import get_command

from fluffle.commands.app import app
from fluffle.commands.run import command_words


def parsed(command, *words):
    return get_command(app).commands[command].make_context(command, [*words])


@pytest.mark.parametrize("words", ["worker --broker x", "evaluator --broker x", "export run"])
def test_task_may_be_a_folder(tmp_path, monkeypatch, words):
    monkeypatch.setenv("FLUFFLE_TASK", "other")
    with parsed(*words.split(), "--task", str(tmp_path)) as context:
        assert context.params["task"] is None
        assert os.environ["FLUFFLE_TASK"] == str(tmp_path)
    with parsed(*words.split(), "--task", "mine.py:Mine") as context:
        assert context.params["task"] == "mine.py:Mine"
        assert os.environ["FLUFFLE_TASK"] == "other"


@pytest.mark.parametrize(
    ("option", "url"),
    [
        ("--broker", "amqp://me:secret@host"),
        ("--broker", "amqp://one/,amqp://me:secret@two/"),
        ("--broker", "amqps://me@host/?keyfile=me.key&password=secret"),
        ("--broker", "amqp://me@host/?proxy=http%3A%2F%2Fme%3Asecret%40proxy"),
        ("--proxy", "http://me:secret@proxy:3128"),
        ("--mlflow", "postgresql://me:secret@host/runs"),
        ("--broker", "amqp://me@host:5672/%2F?password_file=mine"),
    ],
)
def test_the_command_to_resume_has_no_password(option, url):
    words = command_words(parsed("run", "mnist", option, url), without="out")
    assert [*words] == ["mnist", option, "URL" if "secret" in url else url]
