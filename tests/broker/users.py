"""Runs ``fluffle broker``, and finds the URLs of the users that it makes."""

from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from typer.testing import CliRunner

from fluffle.commands.app import app
from tests.node import Node


def printed(*words: str, code: int = 0) -> str:
    done = CliRunner().invoke(app, ["broker", *words])
    assert done.exit_code == code, done.output
    return done.output


@pytest.fixture
def api(server: Node) -> str:
    """The URL of the management API, administrator included."""
    who = urlsplit(server.url).netloc.rpartition("@")[0]
    return server.management_url.replace("://", f"://{who}@")


def url_of(node: Node, passwords: Path, user: str) -> str:
    word = quote((passwords / user).read_text().strip(), safe="")
    return f"amqp://{user}:{word}@127.0.0.1:{node.tcp_port}/%2F"


def lines(passwords: Path, *arguments: str) -> str:
    """What the command prints."""
    return printed("users", str(passwords), *arguments)
