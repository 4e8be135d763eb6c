"""Reads a picture file as 8-bit pixels, so that the picture looks the same as in a viewer."""

from __future__ import annotations

import math
import warnings
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps, UnidentifiedImageError

from fluffle.base.errors import printable
from fluffle.base.sizes import human_bytes
from fluffle.schemas import UserError

#: Files with these endings are pictures. If Fluffle cannot read such a file, it raises an error.
_ENDINGS = (
    *(".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".dib", ".gif", ".webp", ".tif", ".tiff"),
    *(".apng", ".avif", ".heic", ".heif", ".hif", ".jp2", ".j2k", ".jpx", ".mpo", ".pbm", ".pcx"),
    *(".pgm", ".pnm", ".ppm", ".psd", ".qoi", ".svg", ".tga", ".dcm", ".dng", ".cr2", ".nef"),
)
#: Each colour mode's name in Pillow, and its number of channels.
_MODES = {"rgb": ("RGB", 3), "grayscale": ("L", 1)}
#: Formats that Fluffle recognises by their first bytes, whatever the file's ending.
_BY_CONTENT = ("PNG", "JPEG", "GIF", "BMP", "WEBP", "TIFF")
#: In these formats, further images are not pages, but other sizes, or extra views that phones save.
_ONE_PICTURE = ("MPO", "ICO", "ICNS", "PSD")
#: The tag of a TIFF that says whether zero is black or white.
_PHOTOMETRIC = 262
#: The limit for dark pictures. If no pixel of a 16-bit picture is above this limit, a device has
#: probably written only 12 bits. A picture with only 12 bits looks almost black in a viewer.
_DARK = 4096


@dataclass
class Pixels:
    """Reads pictures of one size and colour mode, and records what users should know about them."""

    size: tuple[int, int]
    color_mode: str
    #: Files with further pages or frames, which were not read.
    with_pages: list[Path] = field(default_factory=list)
    #: The first picture with more than 8 bits a pixel, and the largest value in all such pictures.
    deep: Path | None = None
    largest: int = 0

    def room_for(self, pictures: int, source: Path) -> NDArray[np.uint8]:
        """Returns an array for the pictures. Raises: UserError if the memory is too small."""
        shape = (pictures, *self.size, _MODES[self.color_mode][1])
        try:
            return np.empty(shape, np.uint8)
        except (MemoryError, ValueError):
            raise UserError(
                f"{source}: {pictures:,} images of {self.size[0]} × {self.size[1]} pixels need "
                f"{human_bytes(math.prod(shape))} of memory. Choose a smaller size="
            ) from None

    def of(self, file: Path) -> NDArray[np.uint8]:
        """Returns a picture, shape (height, width, channels). Raises: UserError."""
        mode, channels = _MODES[self.color_mode]
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", Image.DecompressionBombWarning)
                # The file is opened here: if Pillow gets the file's name, it maps a TIFF into
                # memory, and garbles a rotated TIFF.
                with file.open("rb") as opened, Image.open(opened) as image:
                    if getattr(image, "n_frames", 1) > 1 and image.format not in _ONE_PICTURE:
                        self.with_pages.append(file)
                    seen = self._seen(image, file).convert(mode)
            scaled = seen.resize(self.size[::-1], Image.Resampling.BILINEAR)
        except UserError:
            raise
        except Image.DecompressionBombError:
            raise _too_large(file) from None
        except UnidentifiedImageError:
            raise UserError(
                f"{file} cannot be read as an image: it is damaged, or Pillow does not know its "
                "format. Save the picture as PNG or JPEG, or delete the file."
            ) from None
        except Exception as error:  # decoders raise errors of many kinds
            raise UserError(
                f"{file} cannot be read as an image: {printable(str(error), 200)}. Save the "
                "picture again, or delete the file."
            ) from None
        return np.asarray(scaled).reshape(*self.size, channels)

    def check_depth(self) -> None:
        """Raises: UserError if all 16-bit pictures would be almost black."""
        if self.deep is not None and 0 < self.largest < _DARK:
            raise UserError(
                f"The pixels of {self.deep} have 16 bits, but no value is above {self.largest} of "
                "65535, so the images would be almost black. Multiply the values so that white "
                "is 65535, and save the images again."
            )

    def _seen(self, image: Image.Image, file: Path) -> Image.Image:
        """Returns the picture, rotated by its EXIF data, with 8 bits and a white background."""
        # Pillow inverts such a TIFF itself if the file has 8 bits or fewer for each pixel.
        zero_is_white = getattr(image, "tag_v2", {}).get(_PHOTOMETRIC) == 0
        is_deep = any(";16" in str(tile) for tile in getattr(image, "tile", ()))
        image = ImageOps.exif_transpose(image)
        if image.mode.startswith(("I", "F")):
            return self._of_8_bits(image, file, zero_is_white)
        if is_deep:  # Pillow has kept the upper 8 of 16 bits
            bands = [band for band in image.getbands() if band not in "Aa"]
            most = max(int(np.asarray(image.getchannel(band)).max()) for band in bands)
            self._note_depth(file, most * 256 + 255 if most else 0)
        if "transparency" not in image.info and not {"A", "a"} & {*image.getbands()}:
            return image
        image = image.convert("RGBA")
        return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)

    def _note_depth(self, file: Path, largest: int) -> None:
        self.deep = self.deep or file
        self.largest = max(self.largest, largest)

    def _of_8_bits(self, image: Image.Image, file: Path, zero_is_white: bool) -> Image.Image:
        """Returns a 16-bit grey picture, in which 65535 is white, converted to 8 bits a pixel."""
        values = np.asarray(image)
        if values.dtype.kind == "f" or values.min() < 0 or values.max() > 65535:
            raise UserError(
                f"{file} has pixel values from {values.min():g} to {values.max():g}, and does not "
                "say which value is white. Save the file with 8 or 16 bits for each pixel. Or read "
                "the file yourself, and pass the arrays to ClientData.of."
            )
        self._note_depth(file, int(values.max()))
        if zero_is_white:
            values = 65535 - values
        return Image.fromarray(((values.astype(np.uint32) + 128) // 257).astype(np.uint8))


def is_picture(file: Path) -> bool:
    """Returns whether the file is a picture, according to its ending or its first bytes."""
    if file.suffix.lower() in _ENDINGS:
        return True
    try:
        with Image.open(file, formats=_BY_CONTENT):
            return True
    except Image.DecompressionBombError:
        return True
    except Exception:
        return False


def _too_large(file: Path) -> UserError:
    most, Image.MAX_IMAGE_PIXELS = Image.MAX_IMAGE_PIXELS, None
    try:
        with Image.open(file) as image:
            width, height = image.size
    finally:
        Image.MAX_IMAGE_PIXELS = most
    return UserError(
        f"{file} has {width} × {height} pixels, but Fluffle reads at most "
        f"{2 * (most or 0) // 10**6} million. Make a smaller image, for example with ImageMagick: "
        f"magick {file.name} -resize 4000x4000 small.png"
    )
