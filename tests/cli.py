"""Runs ``fluffle …`` in the test's process."""

from typer.testing import CliRunner

from fluffle.commands.app import app


def says(*words: object, code: int = 0) -> str:
    done = CliRunner().invoke(app, [str(word) for word in words])
    assert done.exit_code == code, (done.output, done.exception)
    return done.output
