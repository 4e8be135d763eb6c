"""Reads the columns of a Hugging Face data set as arrays. The library ``datasets`` fetches it."""

import glob
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import describe, printable, requires_extra
from fluffle.base.sizes import human_bytes
from fluffle.schemas import UserError
from fluffle.worker.datasets.recipe import Pixels, Progress

#: Pillow's mode and the number of channels for each ``color_mode``.
COLOR_MODES = {"rgb": ("RGB", 3), "grayscale": ("L", 1)}
#: The number of pictures that are decoded at a time.
_AT_A_TIME = 256


class HubSplit:
    """One split of a data set, such as its training examples."""

    def __init__(
        self, name: str, split: str, config: str | None = None, revision: str | None = None
    ) -> None:
        """name: a name on the hub, a folder with the same files, or one file."""
        with requires_extra("hub", "data sets of Hugging Face need the package {}"):
            from datasets import load_dataset
        #: The split's name in messages.
        self.source = f"{name} ({split})"
        place, files = _place_of(name)
        try:
            self._rows = load_dataset(place, config, split=split, revision=revision, **files)
        except Exception as error:  # the library, the network and the file formats have their own
            raise UserError(f"{self.source} cannot be loaded: {describe(error, 400)}") from error
        if not len(self._rows):
            raise UserError(f"{self.source} has no examples")

    @property
    def columns(self) -> Sequence[str]:
        """The names of all columns."""
        return tuple(self._rows.column_names)

    def has_pictures(self, column: str) -> bool:
        """Returns whether this is a column of pictures."""
        return type(self._feature(column)).__name__ == "Image"

    def classes(self, column: str) -> tuple[str, ...]:
        """Returns the names that the data set gives to a column's numbers, or ()."""
        return tuple(getattr(self._feature(column), "names", None) or ())

    def values(self, column: str) -> NDArray[Any]:
        """Returns a column of numbers, of texts, or of lists of equal length."""
        self._feature(column)
        cells = self._rows.select_columns(column).with_format("arrow")[:].column(0).combine_chunks()
        shape = [len(cells)]
        while True:
            cells = getattr(cells, "storage", cells)  # arrays of a fixed shape are stored as lists
            if cells.null_count:
                raise self._refusal(column, "has empty cells. Remove these examples")
            if not hasattr(cells, "value_lengths"):
                break
            lengths = np.unique(cells.value_lengths())
            if len(lengths) != 1:
                raise self._refusal(column, "has lists of different lengths. Pad them")
            shape.append(int(lengths[0]))
            cells = cells.flatten()
        values: NDArray[Any] = cells.to_numpy(zero_copy_only=False)
        if values.dtype.kind not in "biuf" and not isinstance(values[0], str):
            raise self._refusal(column, "has neither numbers nor texts. Choose another column")
        if self.classes(column) and values.min() < 0:
            raise self._refusal(column, "has examples without a label. Choose another split")
        return values.reshape(shape)

    def pictures(
        self,
        column: str,
        color_mode: str,
        size: tuple[int, int] | None = None,
        progress: Progress | None = None,
    ) -> Pixels:
        """Returns a column of pictures, shape (examples, height, width, channels).

        size: (height, width) to which every picture is scaled. None: all pictures must have one
        size.
        """
        rows = self._rows.select_columns(column)
        pixels: Pixels | None = None
        done = 0
        try:
            for batch in rows.iter(_AT_A_TIME):
                for picture in batch[column]:
                    one = self._pixels_of(picture, column, color_mode, size)
                    if pixels is None:
                        pixels = self._room_for(one.shape)
                    if one.shape != pixels.shape[1:]:
                        raise self._refusal(
                            column, "has pictures of several sizes. Add size=(height, width)"
                        )
                    pixels[done] = one
                    done += 1
                if progress is not None:
                    progress(self.source, done * one.size, len(rows) * one.size)
        except (OSError, SyntaxError) as error:  # Pillow's errors for damaged files
            raise self._refusal(
                column, f"has a damaged picture ({describe(error, 200)})"
            ) from error
        assert pixels is not None
        return pixels

    def _pixels_of(
        self, picture: Any, column: str, color_mode: str, size: tuple[int, int] | None
    ) -> Pixels:
        from PIL.Image import Resampling

        if picture is None:
            raise self._refusal(column, "has empty cells. Remove these examples")
        if picture.mode.startswith(("I", "F")):  # Pillow would cut off all values above 255
            raise self._refusal(column, "has pictures with more than 8 bits. Convert them")
        mode, channels = COLOR_MODES[color_mode]
        picture = picture.convert(mode)
        if size is not None:
            picture = picture.resize(size[::-1], Resampling.BILINEAR)
        return np.asarray(picture).reshape(picture.height, picture.width, channels)

    def _room_for(self, picture: tuple[int, ...]) -> Pixels:
        shape = (len(self._rows), *picture)
        try:
            return np.empty(shape, np.uint8)
        except MemoryError, ValueError:
            raise UserError(
                f"{self.source}: the pictures need {human_bytes(math.prod(shape))} of memory. "
                "Choose a smaller size=(height, width)."
            ) from None

    def _feature(self, column: str) -> Any:
        if column not in self.columns:
            known = printable(", ".join(self.columns), 300)
            raise UserError(f"{self.source} has no column {column!r}. Its columns are {known}.")
        return self._rows.features[column]

    def _refusal(self, column: str, why: str) -> UserError:
        return UserError(f"{self.source}: the column {column!r} {why}.")


def _place_of(name: str) -> tuple[str, dict[str, Any]]:
    """Returns the arguments of ``load_dataset``, which finds a file only through its folder."""
    file = Path(name)
    if not file.is_file():
        return name, {}
    return str(file.absolute().parent), {"data_files": glob.escape(file.name)}
