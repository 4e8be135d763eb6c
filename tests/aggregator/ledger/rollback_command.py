"""Runs ``fluffle rollback`` for a test."""

from typer.testing import CliRunner

from fluffle.commands.app import app


def rollback(*words: object) -> str:
    result = CliRunner().invoke(app, ["rollback", *map(str, words)], catch_exceptions=False)
    assert result.exit_code == 0
    return result.stdout
