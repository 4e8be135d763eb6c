"""Reads images from a folder for each class, perhaps within a folder for each client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import numpy as np

from fluffle.base.errors import needs
from fluffle.schemas import UserError
from fluffle.worker.files import check_clients, folders_in, inside
from fluffle.worker.files.understood import line, numbers_of, passed_over, several
from fluffle.worker.tasks.client_data import ClientData
from fluffle.worker.tasks.declared import numbered

_SHOWN_ENDINGS = ".png, .jpg, .jpeg, .tif, .bmp, .gif, .webp"


def read_images(
    folder: str | Path,
    *,
    size: tuple[int, int],
    color_mode: Literal["rgb", "grayscale"] = "rgb",
    by_client: bool = False,
    classes: Sequence[str] | None = None,
) -> ClientData:
    """Reads images from ``folder/CLASS/IMAGE``. If ``by_client`` is True, reads them from
    ``folder/CLIENT/CLASS/IMAGE``.

    size: (height, width) to which every image is scaled.
    classes: the classes in the order of their numbers. Default: the sorted names of the folders.
        Numbers are sorted by value (1, 2, 10). Sites that read their own folders must give
        ``classes``.
    x has shape (images, height, width, 3), or (images, height, width, 1) for grayscale, with uint8
    values from 0 to 255. y has the number of each image's class, int32.
    Images look as in a viewer: they are rotated by their EXIF data, and transparent parts are
    white. Only the first page of an image is read. Files that are not pictures are left out, and
    listed in ``ClientData.understood``.
    Raises: UserError.
    """
    if color_mode not in ("rgb", "grayscale"):
        raise UserError(f"color_mode={color_mode!r} must be 'rgb' or 'grayscale'")
    _check_size(size)
    with needs("data", "reading images needs Pillow"):
        from fluffle.worker.files.pixels import Pixels
    top = Path(folder)
    check_clients([path for path in inside(top) if path.is_dir()])
    clients = folders_in(top) if by_client else [top]
    pictures, folders, others = _found(top, clients, by_client)
    if classes is None:
        _check_names(folders)
    if not pictures:
        empty = next(iter(folders.values()))
        raise UserError(f"{empty} has no file that ends with {_SHOWN_ENDINGS}")
    height, width = map(int, size)
    pixels = Pixels((height, width), color_mode)
    x = pixels.room_for(len(pictures), top)
    for i, (file, _, _) in enumerate(pictures):
        x[i] = pixels.of(file)
    pixels.check_depth()
    # Compare only the names, since a client may lack a class.
    labels = np.array([label for _, _, label in pictures])
    y, known = numbered(labels, classes, str(folder), folders)
    owners = np.array([c for _, c, _ in pictures], np.int32) if by_client else None
    names = tuple(client.name for client in clients) if by_client else ()
    kind = "grey" if color_mode == "grayscale" else "in colour"
    parts = [
        f"{several(len(x), 'picture')} of {height} × {width}, {kind}",
        numbers_of(known, "folder"),
        *([f"{several(len(names), 'client')} by folder"] if by_client else []),
    ]
    pages = [f"further pages of {file.name}" for file in pixels.with_pages]
    said = line(top.resolve().name, parts, passed_over([*others, *pages]))
    return ClientData(x, y, owners, names, known, said)


def _found(
    top: Path, clients: Sequence[Path], by_client: bool
) -> tuple[list[tuple[Path, int, str]], dict[str, Path], list[str]]:
    """Returns what the clients' folders contain: each picture with its client's number and its
    class; the first folder of each class, which may be empty; and the files that are not pictures.

    Raises: UserError if the pictures are not in folders of classes.
    """
    from fluffle.worker.files.pixels import is_picture

    pictures: list[tuple[Path, int, str]] = []
    classes: dict[str, Path] = {}
    others = [path for path in inside(top) if by_client and not path.is_dir()]
    for number, client in enumerate(clients):
        files = [path for path in inside(client) if not path.is_dir()]
        if len(files) == len(inside(client)) and any(map(is_picture, files)):
            or_else = f", or omit by_client=True if {client.name} is a class" * by_client
            raise UserError(
                f"{client} contains images, but no folders. Create a folder for each class, "
                f"{client}/CLASS, and move the images of the class into its folder{or_else}"
            )
        for folder in folders_in(client):
            classes.setdefault(folder.name, folder)
            paths = inside(folder)
            own = {path for path in paths if not path.is_dir() and is_picture(path)}
            if paths and not own:
                deeper = any(path.is_dir() for path in paths) and not by_client
                way = (
                    f". If the path of an image is {top}/CLIENT/CLASS/IMAGE, write by_client=True."
                )
                raise UserError(
                    f"{folder} has no file that ends with {_SHOWN_ENDINGS}{way * deeper}"
                )
            pictures += [(path, number, folder.name) for path in paths if path in own]
            others += [path for path in paths if path not in own]
        others += files
    return pictures, classes, [f"{p.relative_to(top)}{'/' * p.is_dir()}" for p in others]


def _check_names(classes: Mapping[str, Path]) -> None:
    """Check that all clients spell the name of a class in the same way. Raises: UserError."""
    ways: dict[str, list[Path]] = {}
    for name, folder in classes.items():
        ways.setdefault(name.strip().casefold(), []).append(folder)
    for first, *others in ways.values():
        if others and others[0].parent != first.parent:  # two names in one folder are intended
            raise UserError(
                f"{first} and {others[0]} would be two classes, but their names differ only in "
                "capital letters or blanks. If both folders are one class, give them the same "
                "name. Otherwise, list both in classes=[…]."
            )


def _check_size(size: Any) -> None:
    """Check that the size is a height and a width. Raises: UserError."""
    with suppress(TypeError, ValueError):
        height, width = size
        if height == int(height) > 0 and width == int(width) > 0:
            return
    raise UserError(f"size={size!r} must be the height and the width, such as size=(64, 64)")
