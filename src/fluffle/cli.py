"""The entry point of the command line. This module handles Ctrl-C before it imports anything
large.
"""

from __future__ import annotations

import gc
import io
import os
import sys
from typing import TYPE_CHECKING, NoReturn

if TYPE_CHECKING:
    from fluffle.base.errors import UserError


def main() -> None:
    """Run the typed command. For an error that the user can correct, print one line and exit with
    code 2.
    """
    try:
        _main()
    except KeyboardInterrupt:
        sys.exit(130)
    except ModuleNotFoundError as error:
        if error.name != "_zstd":  # Python leaves it out if it is built without the headers
            raise
        remedy = "Install Fluffle with a Python of uv or conda-forge."
        print(f"fluffle: {sys.executable} lacks Zstandard. {remedy}", file=sys.stderr)
        sys.exit(2)


def _main() -> None:
    from fluffle.base.imports import gc_disabled

    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")

    gc.freeze()  # so the collector also skips all that is imported later
    with gc_disabled():
        from fluffle.base.errors import UserError
        from fluffle.commands.app import app

    try:
        try:
            app()
        finally:
            if sys.stdout is not None:
                sys.stdout.flush()  # otherwise Python does this at exit, and prints its own error
    except UserError as error:
        _end(error)
    except PermissionError as error:  # such as another user's run folder
        if error.filename is None:
            raise
        _end(
            UserError(f"Cannot open {error.filename}: {error.strerror}. Ask its owner for access.")
        )
    except OSError as error:
        from fluffle.aggregator.ledger.disk import is_disk_error

        if not is_disk_error(error):
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # Python flushes stdout once more at exit
        _end(UserError(f"Cannot write {error.filename or 'the output'}: {error.strerror}"))


def _end(error: UserError) -> NoReturn:
    import traceback

    from fluffle.base.errors import origin_of, own_traceback
    from fluffle.base.logs import last_line
    from fluffle.base.user_frames import own_frames

    origin = origin_of(error)
    frames = own_frames(origin) if origin else []
    if frames and os.environ.get("FLUFFLE_LOG_LEVEL") == "debug":
        print(last_line("".join(traceback.format_exception(error)).rstrip()), file=sys.stderr)
    elif len(frames) > 1:  # the error's line already names a single place
        print(last_line(own_traceback(error) or ""), file=sys.stderr)
    print(last_line(str(error)), file=sys.stderr)
    sys.exit(error.exit_code)
