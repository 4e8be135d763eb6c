"""Reads a scan to its end, in pieces, and keeps only a few numbers about it."""

import math
import os
import re
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from fluffle.base.errors import describe, requires_extra
from fluffle.schemas import UserError
from fluffle.schemas.tables.columns import MAX_LABELS
from fluffle.worker.files.scans.monai_loading import (
    loaded_affine,
    picture_obstacle,
    volume_obstacle,
)

MAX_VOXELS = 2**31
#: For a picture, and for a slice of a volume.
MAX_PIXELS = 2**26
#: The number of values that are in memory at once.
_PIECE = 2**21
_VOLUMES = (".nii", ".nii.gz")
#: Pillow would start another program for some formats.
_PICTURES = ("PNG", "JPEG", "BMP", "TIFF")
#: nibabel and Pillow have no class of errors for a file that ends too early.
_SAYS_CUT = re.compile(r"not enough data|Expected \d+ bytes, got|Empty file|file is truncated")
CONVERT = "Convert each series of DICOM files to NIfTI with dcm2niix"


class Fault(NamedTuple):
    """Why a study cannot use a file."""

    #: The same words for all files with this fault.
    kind: str
    detail: str = ""


MISSING = Fault("missing")
_CUT = Fault("damaged", "it is cut off before its end, so copy it again")


class ScanFacts(NamedTuple):
    """A volume or a picture, with the axes in the order of its file."""

    shape: tuple[int, ...]
    channels: int
    #: For a mask: how often each value occurs. The count ends when there are too many values.
    counts: dict[float, int]
    is_finite: bool
    #: Only for a volume.
    spacing: tuple[float, ...] = ()
    affine: NDArray[Any] | None = None
    #: The direction of each axis, such as "LPS".
    orientation: str = ""
    #: Whether the header's scl_slope and scl_inter change the stored values.
    is_scaled: bool = False
    #: Where MONAI places the volume, and why else it would fail on the file or misread it.
    monai_affine: NDArray[Any] | None = None
    monai_obstacle: str = ""

    def upright(self, values: tuple[float, ...]) -> tuple[float, ...]:
        """Returns a value for each axis, from left to right, back to front, and foot to head."""
        places = ["LRPAIS".index(letter) // 2 for letter in self.orientation]
        return tuple(values[places.index(axis)] for axis in range(3)) if places else values


def facts_of_file(folder: Path, name: str, is_volume: bool, is_mask: bool) -> ScanFacts | Fault:
    """Returns what a file in the data has. Raises: UserError if nibabel is not installed."""
    file = folder / name
    try:
        if not is_inside(file, folder):
            return Fault("outside the data, by its path or a link")
        if not (name and file.exists()):
            return MISSING
        if not file.is_file():
            return Fault(f"no file. {CONVERT}")
        state = file.stat()
        return _facts(str(file), is_volume, is_mask, (state.st_size, state.st_ctime_ns))
    except UserError:
        raise
    except PermissionError:
        return Fault("not readable for this user")
    except Exception as error:  # the libraries have many kinds of errors for a damaged file
        if isinstance(error, EOFError) or _SAYS_CUT.search(str(error)):
            return _CUT
        return Fault("damaged", describe(error, 120).replace(str(file), "the file"))


@contextmanager
def open_volume(file: str | Path) -> Iterator[tuple[Any, Any]]:
    """Yields nibabel's image and its stream. With one stream, a file is unpacked only once."""
    with requires_extra("scans", "reading NIfTI needs nibabel"):
        import nibabel
    library: Any = nibabel
    kind = type(library.load(file))
    with library.openers.ImageOpener(str(file)) as stream:
        yield kind.from_file_map({"image": library.FileHolder(fileobj=stream)}, mmap=False), stream


def is_inside(file: Path, folder: Path) -> bool:
    """Returns whether a path stays in the folder when its links are followed."""
    return Path(os.path.realpath(file)).is_relative_to(folder.resolve())


def is_dicom(name: str) -> bool:
    """Returns whether a file's name says so."""
    return name.lower().endswith((".dcm", ".ima", "dicomdir"))


def open_picture(file: str | Path) -> Image.Image:
    """Opens a picture, without reading its pixels."""
    with warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning):
        return Image.open(file, formats=_PICTURES)


@lru_cache(maxsize=2**18)
def _facts(file: str, is_volume: bool, is_mask: bool, stamp: object) -> ScanFacts | Fault:
    """stamp: only for the cache, which spares a second reading of an unchanged file."""
    with open(file, "rb") as stream:
        if stream.read(132)[128:] == b"DICM" or is_dicom(file):
            return Fault(f"in DICOM. {CONVERT}")
    if is_volume != file.lower().endswith(_VOLUMES):
        return Fault("no NIfTI file (.nii or .nii.gz)" if is_volume else "a volume, and no picture")
    return _volume_facts(file, is_mask) if is_volume else _picture_facts(file, is_mask)


def _volume_facts(file: str, is_mask: bool) -> ScanFacts | Fault:
    with open_volume(file) as (image, stream):
        from nibabel.orientations import aff2axcodes

        shape = tuple(map(int, image.shape))
        count = math.prod(shape)
        if count > MAX_VOXELS or math.prod(shape[:2]) > MAX_PIXELS:
            return Fault("too large", f"its header claims {sizes_text(shape)} voxels")
        if len(shape) < 3 or min(shape) < 1 or image.get_data_dtype().kind not in "iuf":
            return Fault("no volume of numbers", f"{sizes_text(shape)}, {image.get_data_dtype()}")
        directions = aff2axcodes(image.affine)  # type: ignore[no-untyped-call]
        if None in directions:
            return Fault("damaged", "its header gives an axis no direction")
        values = image.dataobj.reshape((count,))
        seen = _scan_values((values[at : at + _PIECE] for at in range(0, count, _PIECE)), is_mask)
        stream.read(1)  # gzip compares its checksum only at the end
    spacing = tuple(map(float, image.header.get_zooms()[:3]))
    return ScanFacts(
        shape[:3],
        math.prod(shape[3:]),
        *seen,
        spacing,
        image.affine,
        "".join(directions),
        is_scaled=(values.slope, values.inter) != (1, 0),
        monai_affine=loaded_affine(image),
        monai_obstacle=volume_obstacle(image),
    )


def _picture_facts(file: str, is_mask: bool) -> ScanFacts | Fault:
    with open_picture(file) as picture:
        if math.prod(picture.size) > MAX_PIXELS:
            return Fault("too large", f"its header claims {sizes_text(picture.size)} pixels")
        if picture.format == "TIFF" and getattr(picture, "is_animated", False):
            return Fault("a stack of several pictures")
        picture.load()
        seen = _scan_values([np.asarray(picture)], is_mask)
        obstacle = picture_obstacle(file, picture, is_mask)
        return ScanFacts(picture.size, len(picture.getbands()), *seen, monai_obstacle=obstacle)


def _scan_values(pieces: Iterable[NDArray[Any]], is_mask: bool) -> tuple[dict[float, int], bool]:
    counts: Counter[float] = Counter()
    is_finite = True
    for piece in pieces:
        is_finite &= piece.dtype.kind != "f" or bool(np.isfinite(piece).all())
        if is_mask and len(counts) <= MAX_LABELS:
            marked = piece[piece != 0].astype(np.float32)  # as MONAI loads it
            counts[0] += piece.size - marked.size
            found = np.unique(marked, return_counts=True)
            values, times = (one[: MAX_LABELS + 1].tolist() for one in found)
            counts.update(dict(zip(values, times, strict=True)))
    return dict(+counts), is_finite


def sizes_text(sizes: Iterable[float]) -> str:
    """Returns a text such as ``512×512×90``."""
    return "×".join(f"{round(size, 3):g}" for size in sizes)
