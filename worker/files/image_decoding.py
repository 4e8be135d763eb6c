"""Reads a picture file as 8-bit pixels, so that the picture looks the same as in a viewer."""

import math
import warnings
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageColor, ImageOps, UnidentifiedImageError

from fluffle.base.errors import printable
from fluffle.base.sizes import human_bytes
from fluffle.schemas import UserError
from fluffle.worker.files.reading_summary import format_names

#: The endings of the usual formats of photos.
_USUAL = (".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".apng", ".mpo")
#: The endings of other pictures. Pillow cannot read all of them.
_SPECIAL = (
    ".tif",
    ".tiff",
    ".dib",
    ".avif",
    ".heic",
    ".heif",
    ".hif",
    ".jp2",
    ".j2k",
    ".jpx",
    ".pbm",
    ".pcx",
    ".pgm",
    ".pnm",
    ".ppm",
    ".psd",
    ".qoi",
    ".svg",
    ".tga",
    ".dcm",
    ".dng",
    ".cr2",
    ".nef",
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
_WHITE_OF_16_BITS = 65535
#: A picture looks all white if no value is below this limit.
_ALMOST_WHITE = 240


@dataclass
class ImageDecoder:
    """Reads pictures of one size and colour mode, and records what users should know about them."""

    size: tuple[int, int]
    color_mode: str
    #: The arguments of ``read_images`` with these names.
    background: str | None
    rotate: bool
    max_value: float | None
    #: Files that got a black background, because they would be all white on a white one.
    on_black: list[Path] = field(default_factory=list)
    #: Files with further pages or frames, which were not read.
    with_pages: list[Path] = field(default_factory=list)
    #: The first picture with more than 8 bits a pixel, and the largest value in all such pictures.
    deep: Path | None = None
    largest: int = 0

    def __post_init__(self) -> None:
        if self.max_value is not None and not self.max_value > 0:
            raise UserError(f"max_value={self.max_value!r} must be above 0")
        if self.background not in (None, "auto"):
            try:
                ImageColor.getrgb(str(self.background))
            except ValueError:
                raise UserError(
                    f'background={self.background!r} must be a colour, such as "black" or "#808080"'
                ) from None

    def doubts(self) -> list[str]:
        """Returns the warnings about the pictures that were read."""
        if not self.on_black:
            return []
        names = format_names([file.name for file in self.on_black], 4)
        doubt = (
            f"white shapes on a transparent ground are put on black: {names}. To give all "
            'pictures one ground, add for example background="gray"'
        )
        return [doubt]

    def room_for(self, pictures: int, source: Path) -> NDArray[np.uint8]:
        """Returns an array for the pictures. Raises: UserError if the memory is too small."""
        shape = (pictures, *self.size, _MODES[self.color_mode][1])
        try:
            return np.empty(shape, np.uint8)
        except MemoryError, ValueError:
            raise UserError(
                f"{source}: {pictures:,} images of {self.size[0]} × {self.size[1]} pixels need "
                f"{human_bytes(math.prod(shape))} of memory. Choose a smaller size="
            ) from None

    def of(self, file: Path) -> NDArray[np.uint8]:
        """Returns a picture, shape (height, width, channels)."""
        mode, channels = _MODES[self.color_mode]
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", Image.DecompressionBombWarning)
                # The file is opened here: if Pillow gets the file's name, it maps a TIFF into
                # memory, and garbles a rotated TIFF.
                with file.open("rb") as opened, Image.open(opened) as image:
                    if getattr(image, "n_frames", 1) > 1 and image.format not in _ONE_PICTURE:
                        self.with_pages.append(file)
                    seen = self._normalise_image(image, file).convert(mode)
            scaled = seen.resize(self.size[::-1], Image.Resampling.BILINEAR)
        except UserError:
            raise
        except Image.DecompressionBombError:
            raise _too_large(file) from None
        except UnidentifiedImageError:
            raise UserError(
                f"{file} cannot be read as an image: it is damaged, or Pillow does not know its "
                f"format. Save the picture as PNG or JPEG, or {_leave_out(file)}."
            ) from None
        except Exception as error:  # decoders raise errors of many kinds
            raise UserError(
                f"{file} cannot be read as an image: {printable(str(error), 200)}. Save the "
                f"picture again, or {_leave_out(file)}."
            ) from None
        return np.asarray(scaled).reshape(*self.size, channels)

    def check_depth(self) -> None:
        """Raises: UserError if all 16-bit pictures would be almost black."""
        if self.max_value is None and self.deep is not None and 0 < self.largest < _DARK:
            raise UserError(
                f"The pixels of {self.deep} have 16 bits, but no value is above {self.largest} of "
                "65535, so the images would be almost black. Name the value of white, such as "
                "max_value=4095."
            )

    def _normalise_image(self, image: Image.Image, file: Path) -> Image.Image:
        """Returns the picture, rotated by its EXIF data, with 8 bits and a background."""
        # Pillow inverts such a TIFF itself if the file has 8 bits or fewer for each pixel.
        zero_is_white = getattr(image, "tag_v2", {}).get(_PHOTOMETRIC) == 0
        is_deep = any(";16" in str(tile) for tile in getattr(image, "tile", ()))
        if self.rotate:
            image = ImageOps.exif_transpose(image)
        if image.mode.startswith(("I", "F")):
            return self._to_8_bits(image, file, zero_is_white)
        if is_deep:  # Pillow has kept the upper 8 of 16 bits
            bands = [band for band in image.getbands() if band not in "Aa"]
            most = max(int(np.asarray(image.getchannel(band)).max()) for band in bands)
            self._note_depth(file, most * 256 + 255 if most else 0)
            if self.max_value is not None:
                factor = _WHITE_OF_16_BITS / self.max_value
                image = image.point(lambda value: min(255, round(value * factor)))
        if self.background is None or not image.has_transparency_data:
            return image
        image = image.convert("RGBA")
        if self.background != "auto":
            return _add_background(self.background, image)
        on_white = _add_background("white", image)
        has_shape = np.ptp(np.asarray(image.getchannel("A"))) > 0
        if not has_shape or np.asarray(on_white).min() < _ALMOST_WHITE:
            return on_white
        self.on_black.append(file)
        return _add_background("black", image)

    def _note_depth(self, file: Path, largest: int) -> None:
        self.deep = self.deep or file
        self.largest = max(self.largest, largest)

    def _to_8_bits(self, image: Image.Image, file: Path, zero_is_white: bool) -> Image.Image:
        """Returns a grey picture with more than 8 bits a pixel, converted to 8 bits."""
        values = np.asarray(image)
        white = self.max_value or _WHITE_OF_16_BITS
        has_scale = self.max_value is not None or values.dtype.kind != "f"
        if not (has_scale and 0 <= values.min() <= values.max() <= white):
            raise UserError(
                f"{file} has pixel values from {values.min():g} to {values.max():g}. If 0 is "
                "black, name the value of white in max_value=. Otherwise, read the file yourself, "
                "and pass the arrays to ClientData.of."
            )
        self._note_depth(file, int(values.max()))
        brightness = values.astype(np.float64) / white
        if zero_is_white:
            brightness = 1 - brightness
        return Image.fromarray(np.rint(brightness * 255).astype(np.uint8))


def _add_background(colour: str, image: Image.Image) -> Image.Image:
    return Image.alpha_composite(Image.new("RGBA", image.size, colour), image)


def _leave_out(file: Path) -> str:
    return f'leave it out with files="!{file.name}"'


def is_special(picture: Path) -> bool:
    """Returns whether a picture's ending is not that of a usual format of photos."""
    return picture.suffix.lower() in _SPECIAL


def is_picture(file: Path) -> bool:
    """Returns whether the file is a picture, according to its ending or its first bytes."""
    if file.suffix.lower() in (*_USUAL, *_SPECIAL):
        return True
    try:
        with Image.open(file, formats=_BY_CONTENT):
            return True
    except Image.DecompressionBombError:
        return True
    except Exception:
        return False


def _too_large(file: Path) -> UserError:
    most = Image.MAX_IMAGE_PIXELS
    Image.MAX_IMAGE_PIXELS = None
    try:
        with Image.open(file) as image:
            width, height = image.size
    finally:
        Image.MAX_IMAGE_PIXELS = most
    return UserError(
        f"{file} has {width} × {height} pixels, but Fluffle reads at most "
        f"{2 * (most or 0) // 10**6} million. Make a smaller image, for example with ImageMagick: "
        f"magick {file.name} -resize 4000x4000 small.png. Or {_leave_out(file)}."
    )
