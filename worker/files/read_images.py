"""Reads images from a folder for each class, perhaps within a folder for each client."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from fluffle.base.errors import requires_extra
from fluffle.schemas import UserError
from fluffle.schemas.other_names import explains_arguments
from fluffle.worker.data.client_data import ClientData, empty_client_warnings
from fluffle.worker.data.date_parsing import as_single_times, as_times, time_warnings
from fluffle.worker.data.declared_classes import (
    check_class_order,
    encode_classes,
    numbering_warnings,
)
from fluffle.worker.data.groups import names_a_group
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.data.spellings import ClassOrder, spelling_key
from fluffle.worker.files.folder_listing import (
    Patterns,
    check_clients,
    companion_warnings,
    folders_in,
    other_format_warnings,
    unused_files,
    visible_entries,
)
from fluffle.worker.files.reading_summary import (
    condense_warnings,
    format_classes,
    format_count,
    format_skipped,
    line,
)
from fluffle.worker.files.resumed_arguments import record_readings
from fluffle.worker.files.table_formats.sheet import check_split_arguments
from fluffle.worker.files.unreadable import Unreadable

_SHOWN_ENDINGS = ".png, .jpg, .jpeg, .tif, .bmp, .gif, .webp"


@explains_arguments
@record_readings
def read_images(
    folder: str | Path,
    *,
    size: tuple[int, int],
    color_mode: Literal["rgb", "grayscale"] = "rgb",
    by_client: bool = False,
    group: str | None = None,
    shared_groups: bool | None = None,
    time: str | None = None,
    time_format: str | None = None,
    classes: Sequence[str] | None = None,
    class_order: ClassOrder = "value",
    files: str | Sequence[str] | None = None,
    background: str | None = "auto",
    rotate: bool = True,
    max_value: float | None = None,
) -> ClientData:
    """Read pictures from a folder that has a subfolder for each class.

    Of a file with several pages, only the first is read. ``ClientData.understood`` lists what was
    left out.

    Args:
        folder: The folder, with paths of the form ``folder/CLASS/IMAGE``.
        size: The (height, width) to which every picture is scaled.
        color_mode: "rgb" or "grayscale".
        by_client: Whether each client has a subfolder, as in ``folder/CLIENT/CLASS/IMAGE``.
        group: A regular expression that finds the patient, device or author in a picture's path
            below ``folder``, such as "patient[0-9]+". If it has parentheses, the text in the first
            pair is used. ``ClientData.split`` keeps the pictures of a group together.
        time: A regular expression that finds a picture's time in the same way. ``ClientData.split``
            then holds out the latest pictures.
        shared_groups, time_format: As for ``read_csv``.
        classes: The classes in the order of their numbers. Default: the sorted names of the
            folders. Sites that read their own folders must give ``classes``.
        class_order: How classes that are numbers are sorted. "value" gives 1, 2, 10, and "text"
            gives 1, 10, 2.
        files: Patterns for the pictures to read, such as "*.tif". The pattern "!*_mask.png" leaves
            some out. Default: the PNG, JPEG, BMP, GIF and WebP files, or all pictures in a folder
            that has none of these.
        background: The colour behind transparent parts, such as "black". None keeps the colours
            that the file stores there. Default: white, or black for a picture that would then be
            all white.
        rotate: Whether to rotate pictures by their EXIF data, as a viewer does.
        max_value: The value of white in pictures with more than 8 bits, such as 4095. Default:
            65535.

    Returns:
        The examples as ``ClientData``. ``x`` has uint8 values and the shape (pictures, height,
        width, 3), with 1 instead of 3 for grayscale. ``y`` has the classes' numbers as int32.

    Raises:
        UserError: If Pillow is not installed, the folder has no pictures, or one cannot be read.
    """
    if color_mode not in ("rgb", "grayscale"):
        raise UserError(f"color_mode={color_mode!r} must be 'rgb' or 'grayscale'")
    check_size(size)
    check_split_arguments(group, shared_groups, time, time_format)
    check_class_order(class_order)
    with requires_extra("data", "reading images needs Pillow"):
        from fluffle.worker.files.image_decoding import ImageDecoder
    height, width = map(int, size)
    pixels = ImageDecoder((height, width), color_mode, background, rotate, max_value)
    top = Path(folder)
    contents = _Contents(top, by_client, Patterns.of(files), group)
    if not contents.patterns.included and (by_client or classes is None):
        check_clients([path for path in visible_entries(top) if path.is_dir()], _split_folder_hint)
    contents.search()
    unreadable = contents.unreadable
    x = pixels.room_for(len(contents.pictures), top)
    pictures: list[_Picture] = []
    for picture in contents.pictures:
        with unreadable.left_out():
            contents.check_path(picture, time, classes)
            x[len(pictures)] = pixels.of(picture.file)
            pictures.append(picture)
    unreadable.check_rest(len(pictures))
    x = x[: len(pictures)]
    doubts = unreadable.warnings
    try:
        pixels.check_depth()
    except UserError as error:
        if not reads_by_patient():
            raise
        doubts.append(str(error).rstrip("."))  # one patient's picture may be the only such one
    groups = times = None
    if group:
        groups = np.array([contents.found_in(one.file, group, "group") for one in pictures])
    if time:
        texts = np.array([contents.found_in(one.file, time, "time") for one in pictures])
        if reads_by_patient():
            times = as_single_times(texts, time_format)
        else:
            times = as_times(texts, str(top), time_format)
            doubts += time_warnings(texts, times, "time=", time_format)
    # Compare only the names, since a client may lack a class.
    labels = np.array([picture.label for picture in pictures])
    y, known = encode_classes(labels, classes, str(folder), contents.classes, order=class_order)
    kind = "grey" if color_mode == "grayscale" else "in colour"
    facts = [
        f"{format_count(len(x), 'picture')} of {height} × {width}, {kind}",
        format_classes(known, "folder"),
    ]
    owners = None
    number_of: dict[str, int] = {}
    doubts += [*other_format_warnings(contents.of_other_format), *pixels.doubts()]
    used = [picture.file for picture in pictures]
    if not contents.patterns.included:
        doubts += companion_warnings(used, 'add files="!*{}". Otherwise, add files="*"')
    if by_client:
        numbers = [number_of.setdefault(picture.client, len(number_of)) for picture in pictures]
        owners = np.array(numbers, np.int32)
        facts.append(f"{format_count(len(number_of), 'client')} by folder")
        doubts += empty_client_warnings(
            [c.name for c in folders_in(top) if c.name not in number_of]
        )
    if classes is None:
        doubts += _spelling_warnings(contents.classes)
        doubts += numbering_warnings(contents.classes, known, class_order, "classes=train.classes")
    shown = condense_warnings(doubts)
    pages = [f"further pages of {file.name}" for file in pixels.with_pages]
    left_out = [*format_skipped(unused_files(top, used)), *format_skipped(pages)]
    understood = line(top.resolve().name, [*facts, *shown], left_out)
    return ClientData(
        x,
        y,
        owners,
        tuple(number_of),
        known,
        understood,
        doubts=shown,
        groups=groups,
        times=times,
        shared_groups=shared_groups,
    )


class _Picture(NamedTuple):
    file: Path
    client: str
    label: str


@dataclass
class _Contents:
    """The pictures in the folders of clients and classes."""

    top: Path
    by_client: bool
    patterns: Patterns
    group: str | None
    unreadable: Unreadable = field(default_factory=lambda: Unreadable("file"))
    pictures: list[_Picture] = field(default_factory=list)
    #: The first folder of each class. The folder may be empty.
    classes: dict[str, Path] = field(default_factory=dict)
    #: The names of the pictures that are left out only because of their format.
    of_other_format: list[str] = field(default_factory=list)

    def search(self) -> None:
        """Find the pictures. Raises: UserError if they are not in folders of classes."""
        if self.by_client:
            for client in folders_in(self.top):
                if visible_entries(client):
                    with self.unreadable.left_out():
                        self._add_client(client)
        else:
            self._add_client(self.top)
        if self.pictures:
            return
        self.unreadable.check_rest(0)
        if any(self.patterns):
            raise UserError(f"no picture in {self.top} fits the patterns in files=")
        empty = next(iter(self.classes.values()), self.top)
        raise UserError(f"{empty} has no file that ends with {_SHOWN_ENDINGS}")

    def found_in(self, file: Path, pattern: str, argument: str) -> str:
        """Returns what the pattern finds in a picture's path."""
        try:
            expression = re.compile(pattern)
        except (re.error, TypeError) as error:
            raise UserError(f"{argument}={pattern!r} is no regular expression: {error}") from None
        path = file.relative_to(self.top).as_posix()
        match = expression.search(path)
        if not (value := match and match[min(1, expression.groups)]):
            raise UserError(
                f"{argument}={pattern!r} finds nothing in {path}. Correct it, or leave the picture "
                "out with files=."
            )
        return value

    def check_path(
        self, picture: _Picture, time: str | None, classes: Sequence[str] | None
    ) -> None:
        """Raises: UserError unless the path has all that an example needs."""
        patient = self.group and self.found_in(picture.file, self.group, "group")
        if time:
            self.found_in(picture.file, time, "time")
        if not reads_by_patient():  # the rest is checked for all pictures together
            return
        if patient and not names_a_group(patient):
            raise UserError(f"{picture.file}: {patient!r} identifies nobody")
        if classes is not None and picture.label not in map(str, classes):
            raise UserError(f"{picture.file}: {picture.label!r} is not in classes=[…]")

    def _add_client(self, client: Path) -> None:
        from fluffle.worker.files.image_decoding import is_picture

        files = [path for path in visible_entries(client) if not path.is_dir()]
        if len(files) == len(visible_entries(client)) and any(map(is_picture, files)):
            remedy = (
                f"Create a folder for each class, {client}/CLASS, and move the images of the "
                "class into its folder"
            )
            if self.by_client:
                remedy += f", or omit by_client=True if {client.name} is a class"
            raise UserError(f"{client} contains images, but no folders. {remedy}")
        for folder in folders_in(client):
            self.classes.setdefault(folder.name, folder)
            chosen: set[Path] = set()
            with self.unreadable.left_out():
                chosen = self._choose(folder)
            for path in visible_entries(folder):
                if path in chosen:
                    self.pictures.append(_Picture(path, client.name, folder.name))

    def _choose(self, folder: Path) -> set[Path]:
        """Returns the pictures to read in the folder of a class."""
        from fluffle.worker.files.image_decoding import is_picture, is_special

        paths = visible_entries(folder)
        pictures = [path for path in paths if not path.is_dir() and is_picture(path)]
        if paths and not pictures:
            remedy = "Remove the folder."
            if any(path.is_dir() for path in paths) and not self.by_client:
                remedy = (
                    f"If the path of an image is {self.top}/CLIENT/CLASS/IMAGE, write "
                    "by_client=True."
                )
            raise UserError(f"{folder} has no file that ends with {_SHOWN_ENDINGS}. {remedy}")
        pictures = [file for file in pictures if not self.patterns.excludes(file)]
        if self.patterns.included:
            return set(filter(self.patterns.includes, pictures))
        # Beside photos, files of other formats are usually masks, raw files or drawings.
        with_photos = {self._whose(file) for file in pictures if not is_special(file)}
        special = [one for one in pictures if is_special(one) and self._whose(one) in with_photos]
        self.of_other_format += (file.relative_to(self.top).as_posix() for file in special)
        return set(pictures).difference(special)

    def _whose(self, file: Path) -> str:
        """Returns the same text for the files of a folder that may decide about each other."""
        if not reads_by_patient():
            return ""
        if self.group:
            with suppress(UserError):
                return spelling_key(self.found_in(file, self.group, "group"))
        return f"/{file.stem}"


def _split_folder_hint(training: Path) -> str:
    return (
        f"Read each part separately, beginning with {training}. If they are clients or classes, "
        'write files="*".'
    )


def _spelling_warnings(classes: Mapping[str, Path]) -> Iterator[str]:
    """Yields a warning if two clients spell the name of a class differently."""
    spellings: dict[str, list[Path]] = {}
    for name, folder in classes.items():
        spellings.setdefault(name.strip().casefold(), []).append(folder)
    for first, *others in spellings.values():
        if others and others[0].parent != first.parent:  # two names in one folder are intended
            yield (
                f"{first.parent.name}/{first.name} and {others[0].parent.name}/{others[0].name} "
                "are read as two classes. If they are one, give the folders the same name. To "
                "confirm, list both in classes=[…]"
            )


def check_size(size: Any) -> None:
    """Check that the size is a height and a width."""
    with suppress(TypeError, ValueError):
        height, width = size
        if height == int(height) > 0 and width == int(width) > 0:
            return
    raise UserError(f"size={size!r} must be the height and the width, such as size=(64, 64)")
