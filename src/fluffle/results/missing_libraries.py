"""Warns before a run if its tables or figures will lack a library."""

import warnings
from importlib.util import find_spec

from fluffle.base.command_lines import install_command
from fluffle.base.logs import is_logging_set_up


def warn_of_missing() -> None:
    """Before a run starts from Python, warn if a library for the run's results is missing.

    Commands give no such warning, because their own tables do not need these libraries.
    """
    if is_logging_set_up():
        return
    for library, extra, needs_it in (
        ("pandas", "pandas", "Run.history, Run.updates and Sweep.table()"),
        ("matplotlib", "report", "plot() and report()"),
    ):
        if find_spec(library) is None:
            warnings.warn(
                f"{needs_it} need {library}, which is not installed: {install_command(extra)}",
                stacklevel=3,
            )
