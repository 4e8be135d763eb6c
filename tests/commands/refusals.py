"""Runs a command that must refuse."""

from typer.testing import CliRunner

from fluffle.commands.app import app
from fluffle.schemas import UserError


def says(*words: object) -> str:
    """The line with which a command refuses."""
    result = CliRunner().invoke(app, [str(word) for word in words])
    assert isinstance(result.exception, UserError), result.output
    return str(result.exception)
