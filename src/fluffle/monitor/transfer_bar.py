"""The progress bar of a site's downloads and uploads, below the log in a terminal."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

from fluffle.schemas.wire.transfer_progress import TransferProgress


@contextmanager
def transfer_bar(progress: Callable[[], TransferProgress | None]) -> Iterator[None]:
    """Inside this context, a terminal shows each transfer. Other outputs stay as they are."""
    console = Console(highlight=False, soft_wrap=True)
    if not console.is_interactive:
        yield
        return

    def line() -> RenderableType:
        grid = Table.grid(padding=(0, 1))
        if now := progress():
            grid.add_row(ProgressBar(completed=now.percent, width=30), str(now))
        return grid

    with Live(
        get_renderable=line,
        console=console,
        transient=True,
        refresh_per_second=2,
        redirect_stderr=False,
    ):
        yield
