"""A live block in a notebook. The block replaces its own output and needs no widget."""

import importlib
import io
import sys
from typing import Any

from rich.console import Console, RenderableType

#: The block uses the notebook's own colours, for any theme.
_FORMAT = "<pre style='white-space:pre;line-height:normal'>{code}</pre>"
_COLUMNS = 100


def in_notebook() -> bool:
    """Returns whether this process is a notebook's kernel."""
    return "ipykernel" in sys.modules and Console().is_jupyter


class NotebookBlock:
    """Shows changing text in a notebook. It has those methods of Rich's ``Live`` that Fluffle
    calls.
    """

    def __init__(self) -> None:
        self._handle: Any = None

    @property
    def is_started(self) -> bool:
        """Whether the text is shown."""
        return self._handle is not None

    def start(self) -> None:
        """Show an empty text."""
        shown = _ipython()
        self._handle = shown.display(shown.HTML(""), display_id=True)

    def update(self, what: RenderableType) -> None:
        """Replace the text."""
        self._handle.update(_ipython().HTML(_html(what)))

    def stop(self) -> None:
        """Remove the text."""
        self._handle.update(_ipython().HTML(""))
        self._handle = None


def _ipython() -> Any:
    """Import IPython, which only notebooks need."""
    return importlib.import_module("IPython.display")


def _html(what: RenderableType) -> str:
    console = Console(
        file=io.StringIO(), record=True, width=_COLUMNS, force_terminal=True, force_jupyter=False
    )
    console.print(what)
    return console.export_html(inline_styles=True, code_format=_FORMAT)
