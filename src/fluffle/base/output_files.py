"""Protects existing files from commands, and reports which file a command could not write.

Fluffle replaces only what it has written, or the one file that the user has named, and never an
input. A command checks all its outputs before it writes the first one.
"""

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path

from fluffle.base.errors import UserError
from fluffle.base.input_files import given_inputs, note_output

_REMEDY = "Choose another name, or move the file. Nothing was changed."


@contextmanager
def explain_os_errors(do: str) -> Iterator[None]:
    """Inside this context, an OSError becomes a UserError such as "Cannot write report.csv: …".

    do: what the caller tries, such as "write report.csv".
    """
    try:
        yield
    except OSError as error:
        raise UserError(f"Cannot {do}: {error.strerror or error}") from None


def check_output_file(
    path: Path, suffixes: Collection[str], option: str, inputs: Iterable[Path] = (), sign: str = ""
) -> None:
    """Check a path that the user has named. Raises: UserError if it is an input, or if it exists
    and is of another kind.

    suffixes: the endings of files that may be replaced. option: the flag that named the path.
    sign: for an output that is a folder, the name of a file that each such folder has.
    """
    _check_is_no_input(path, inputs)
    if os.path.isdir(path):
        fits = not os.listdir(path) or (bool(sign) and (path / sign).exists())
    else:  # a link may lead to a file of another kind
        fits = not os.path.exists(path) or (not sign and path.resolve().suffix in suffixes)
    if not fits:
        kind = f"folder with {sign}" if sign else f"{' or '.join(sorted(suffixes))} file"
        raise UserError(f"{option} {path} already exists and is not a {kind}. {_REMEDY}")
    note_output(path)


def check_own_file(
    path: Path, is_own: Callable[[bytes], object], inputs: Iterable[Path] = ()
) -> None:
    """Check a path that the user has not named. Raises: UserError if it is an input, or if it has
    a content that Fluffle has not written.

    is_own: judges the content. It may also raise ValueError.
    """
    _check_is_no_input(path, inputs)
    note_output(path)
    if os.path.exists(path):
        with suppress(OSError, ValueError):
            content = path.read_bytes()
            if not content or is_own(content):  # a full disk leaves an empty file
                return
        raise UserError(f"{path} already exists, and this command has not written it. {_REMEDY}")


def _check_is_no_input(path: Path, inputs: Iterable[Path]) -> None:
    """Files are compared by their identity, so links and spellings make no difference."""
    if not os.path.exists(path):
        return
    is_folder = path.is_dir()
    for one in chain(given_inputs(), inputs):
        with suppress(OSError):
            holders = one.resolve(strict=True).parents if is_folder else ()
            if any(map(path.samefile, (one, *holders))):
                raise UserError(
                    f"{path} {'holds' if is_folder else 'is'} an input, which Fluffle never "
                    "replaces. Choose another name. Nothing was changed."
                )
