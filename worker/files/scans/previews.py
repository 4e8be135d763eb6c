"""Draws a few of a site's scans with their masks, for the site's own page."""

import base64
import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageColor

from fluffle.schemas.tables.columns import DeclaredColumn, grid_of
from fluffle.worker.files.reading_summary import format_names
from fluffle.worker.files.scans.scan_statistics import open_picture, open_volume
from fluffle.worker.files.study_columns.column_matching import TableMatch

_EXAMPLES = 4
_COLUMNS = 4
_PIXELS = 256
_COLOURS = ("red", "cyan", "yellow", "lime", "magenta", "orange", "blue")
_OPACITY = 0.4


class Slice(NamedTuple):
    """A picture for a page."""

    caption: str
    #: A PNG as a data URL.
    source: str


def slices_of(fit: TableMatch) -> Iterator[Slice]:
    """Yields pictures of examples from all over the data, as far as their columns fit."""
    columns = tuple(one.column for one in fit.columns)
    files = {one.column: one.values for one in fit.columns if one.values is not None}
    images = [one for one in files if one.file in ("volume", "picture")][:_COLUMNS]
    kept = fit.kept
    for row in kept[np.linspace(0, len(kept) - 1, min(len(kept), _EXAMPLES), dtype=int)]:
        for column in images:
            grid = grid_of(column, columns)
            mask = next(
                (one for one in files if one.labels and grid_of(one, columns) == grid), None
            )
            names = [files[one][row] for one in (column, mask) if one]
            cut = _volume_planes if column.file == "volume" else _picture_planes
            planes, extent = cut([fit.file / name for name in names])
            yield _render_slice(names[0], [_resized(one, extent) for one in planes], mask)


def _picture_planes(files: list[Path]) -> tuple[list[NDArray[Any]], NDArray[Any]]:
    planes = []
    for file in files:
        with open_picture(file) as picture:
            planes.append(np.asarray(picture.convert("RGB") if picture.getbands()[1:] else picture))
    return planes, np.array(planes[0].shape[:2])


def _volume_planes(files: list[Path]) -> tuple[list[NDArray[Any]], NDArray[Any]]:
    """Returns the slice with the most of the mask, or else the middle one, and its size in mm."""
    with open_volume(files[-1]) as (last, _):
        depth = last.shape[2]
        areas = [np.count_nonzero(_plane(last, at)) for at in range(depth) if files[1:]]
    place = int(np.argmax(areas)) if any(areas) else depth // 2
    planes = []
    for file in files:
        with open_volume(file) as (image, _):
            planes.append(np.rot90(_plane(image, place)))
    return planes, np.multiply(last.shape[:2], last.header.get_zooms()[:2])[::-1]


def _plane(image: Any, place: int) -> NDArray[Any]:
    first_channel = (0,) * (len(image.shape) - 3)
    return np.asarray(image.dataobj[:, :, place, *first_channel])


def _resized(plane: NDArray[Any], extent: NDArray[Any]) -> NDArray[np.float32]:
    sizes = np.fmax(1, _PIXELS * extent / extent.max()).astype(int)
    places = (np.arange(new) * old // new for old, new in zip(plane.shape, sizes, strict=False))
    return np.asarray(plane[np.ix_(*places)], np.float32)


def _render_slice(
    name: str, planes: list[NDArray[np.float32]], mask: DeclaredColumn | None
) -> Slice:
    values = np.nan_to_num(planes[0], posinf=0, neginf=0)
    low, high = np.percentile(values, [0.5, 99.5])
    pixels = np.atleast_3d(np.clip((values - low) / (high - low or 1), 0, 1)) * np.full(3, 255)
    legend = []
    labels = [pair for pair in (mask.labels or {}).items() if pair[1]] if mask else []
    for number, (label, value) in enumerate(labels):
        colour = _COLOURS[number % len(_COLOURS)]
        if (marked := planes[1] == value).any():
            pixels[marked] += _OPACITY * (ImageColor.getrgb(colour) - pixels[marked])
            legend.append(f"{label} in {colour}")
    file = io.BytesIO()
    Image.fromarray(pixels.astype(np.uint8)).save(file, "PNG")
    caption = f"{name}: {format_names(legend) or 'the mask is empty'}" if mask else name
    return Slice(caption, f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}")
