"""Waits for the end of a command, and checks how it has ended."""

from fluffle.schemas import UserError
from tests.integration.processes import PATIENCE_S, Started


def refused(one: Started, code: int = UserError.exit_code) -> str:
    """The line that a command ends with; it must be one, and no traceback before it."""
    assert one.wait() == code, one.output
    assert "Traceback" not in one.output
    last = one.output.strip().splitlines()[-1]
    assert last.startswith("fluffle: "), one.output
    return last


def ends(command, code=0):
    assert command.process.wait(PATIENCE_S) == code, command.output
    return command.output
