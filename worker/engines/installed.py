"""Checks whether the libraries for training are installed."""

import sys
from importlib.machinery import PathFinder

from fluffle.base.command_lines import install_command
from fluffle.schemas import UserError


def check_installed() -> None:
    """Check that Keras and TensorFlow are installed, without importing them."""
    for name in ("keras", "tensorflow"):
        if name not in sys.modules and PathFinder.find_spec(name) is None:
            raise NotInstalled(name)


class NotInstalled(UserError, ModuleNotFoundError):
    """The error for a missing package. Users get a clear message, and code can catch an import
    error.
    """

    def __init__(self, module: str) -> None:
        super().__init__(
            f"training needs {module}, which is not installed: {install_command('cpu')}, or "
            "'fluffle[gpu]' if you have an NVIDIA GPU"
        )
