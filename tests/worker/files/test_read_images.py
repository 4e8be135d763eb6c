"""Pictures are read as a person sees them; what is not read is named."""

import re
import struct
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from fluffle import read_images
from fluffle.schemas import UserError

RED, BLUE, WHITE = [255, 0, 0], [0, 0, 255], [255, 255, 255]
#: Red above blue, 4 wide and 6 high.
UPRIGHT = np.array([[RED] * 4] * 3 + [[BLUE] * 4] * 3, np.uint8)


def save(made: Image.Image | np.ndarray, path: Path, **options: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    image = made if isinstance(made, Image.Image) else Image.fromarray(made)
    image.save(path, **options)
    return path


def on_its_side() -> dict[str, Any]:
    """What a phone notes that was held upright: turn it by 90 degrees to the right."""
    exif = Image.Exif()
    exif[0x0112] = 6
    return {"exif": exif}


def with_clear_corner() -> Image.Image:
    image = Image.fromarray(UPRIGHT).convert("RGBA")
    image.putpixel((0, 0), (0, 0, 0, 0))
    return image


def seen(path: Path, **options: Any) -> np.ndarray:
    return read_images(path.parents[1], size=(6, 4), **options).x[0]


@pytest.mark.parametrize("name", ["a.jpg", "A.JPG", "a.jfif", "a.png", "a.tif", "a.TIFF", "a.webp"])
def test_a_picture_is_turned_as_its_camera_says(tmp_path: Path, name: str) -> None:
    stored = np.rot90(UPRIGHT)
    path = save(stored, tmp_path / "cats" / name, **on_its_side())
    found = seen(path).astype(int)
    assert abs(found[0] - RED).max() < 30
    assert abs(found[-1] - BLUE).max() < 30


def test_grey_scans_that_lie_on_their_side_keep_their_lines(tmp_path: Path) -> None:
    upright = np.arange(24, dtype=np.uint8).reshape(6, 4)
    path = save(np.rot90(upright), tmp_path / "cats" / "a.tif", **on_its_side())
    assert seen(path, color_mode="grayscale")[..., 0].tolist() == upright.tolist()


@pytest.mark.parametrize(
    "convert",
    [
        lambda image: image,
        lambda image: image.convert("LA"),
        lambda image: image.quantize(8),
    ],
    ids=["colour", "grey", "palette"],
)
def test_what_is_transparent_is_white(
    tmp_path: Path, convert: Callable[[Image.Image], Image.Image]
) -> None:
    found = seen(save(convert(with_clear_corner()), tmp_path / "cats" / "a.png"))
    assert found[0, 0].tolist() == WHITE
    assert found[0, 1].tolist() != WHITE


def test_pictures_of_16_bits_and_for_print_have_their_brightness(tmp_path: Path) -> None:
    grey = np.full((6, 4), 32_768, np.uint16)
    grey[0] = 65_535
    for name in ("a.png", "a.tif"):
        found = seen(save(grey, tmp_path / name[2:] / "cats" / name), color_mode="grayscale")
        assert found[..., 0].tolist() == [[255] * 4] + [[128] * 4] * 5
    printed = Image.fromarray(UPRIGHT).convert("CMYK")
    assert seen(save(printed, tmp_path / "print" / "cats" / "a.tif"))[0, 0].tolist() == RED


def test_a_scan_whose_zero_is_white_is_inverted(tmp_path: Path) -> None:
    path = save(np.full((6, 4), 65_535, np.uint16), tmp_path / "cats" / "a.tif")
    is_black, is_white = (b"\x06\x01\x03\0\x01\0\0\0" + value for value in (b"\x01", b"\0"))
    path.write_bytes(path.read_bytes().replace(is_black, is_white))
    assert seen(path, color_mode="grayscale").max() == 0


def in_16_bits(value: int) -> bytes:
    """A PNG in colour, which Pillow can read but not write."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        ends = struct.pack(">I", len(data)), struct.pack(">I", zlib.crc32(kind + data))
        return ends[0] + kind + data + ends[1]

    rows = b"".join(b"\0" + struct.pack(">H", value) * 12 for _ in range(6))
    head = struct.pack(">IIBBBBB", 4, 6, 16, 2, 0, 0, 0)
    chunks = chunk(b"IHDR", head) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
    return b"\x89PNG\r\n\x1a\n" + chunks


def test_a_colour_picture_of_16_bits_has_its_brightness(tmp_path: Path) -> None:
    path = save(UPRIGHT, tmp_path / "cats" / "a.png")
    path.write_bytes(in_16_bits(51_400))
    assert seen(path)[0, 0].tolist() == [200] * 3
    path.write_bytes(in_16_bits(4000))  # a camera of 12 bits
    with pytest.raises(
        UserError, match=r"a\.png have 16 bits, but no value is above 4095 of 65535"
    ):
        seen(path)


def test_the_line_says_what_was_read_and_what_was_not(tmp_path: Path) -> None:
    # Given photos of two people, of whom one lacks a class, a scan of two pages, and notes
    photos = tmp_path / "photos"
    save(UPRIGHT, photos / "anna" / "10" / "a.bmp")
    save(UPRIGHT, photos / "berta" / "2" / "without-ending", format="PNG")
    page = Image.fromarray(UPRIGHT)
    save(page, photos / "berta" / "10" / "scan.tif", save_all=True, append_images=[page])
    (photos / "berta" / "2" / "notes.txt").write_text("mine")
    (photos / "list.csv").write_text("mine")
    # When they are read
    data = read_images(photos, size=(6, 4), by_client=True)
    # Then folders with numbers are in the order of their values, and all is said
    assert (data.y.tolist(), data.classes) == ([1, 0, 1], ("2", "10"))
    assert data.understood == (
        "photos: 3 pictures of 6 × 4, in colour; 2 classes: folder 2 = 0, folder 10 = 1; "
        "2 clients by folder; left out: list.csv, berta/2/notes.txt, further pages of scan.tif"
    )


def test_a_class_without_a_picture_keeps_its_number(tmp_path: Path) -> None:
    for name in ("cat", "fox"):
        save(UPRIGHT, tmp_path / name / "1.png")
    (tmp_path / "dog").mkdir()
    (tmp_path / "__MACOSX").mkdir()
    data = read_images(tmp_path, size=(2, 2))
    assert (data.y.tolist(), data.classes) == ([0, 2], ("cat", "dog", "fox"))


def test_a_test_folder_is_numbered_as_the_training_folder_beside_it(tmp_path: Path) -> None:
    for path in ("train/cat", "train/dog", "train/fox", "test/cat", "test/fox"):
        save(UPRIGHT, tmp_path / path / "1.png")
    train, test = (read_images(tmp_path / part, size=(2, 2)) for part in ("train", "test"))
    assert test.classes == train.classes == ("cat", "dog", "fox")
    assert test.y.tolist() == [0, 2]
    # And nobody can take these parts for clients or classes
    for by_client in (False, True):
        with pytest.raises(UserError, match=r"has test and train\. These are parts of a data set"):
            read_images(tmp_path, size=(2, 2), by_client=by_client)


def test_one_class_under_two_names_gets_a_warning(tmp_path: Path) -> None:
    save(UPRIGHT, tmp_path / "anna" / "Cat" / "1.png")
    save(UPRIGHT, tmp_path / "berta" / "cat" / "1.png")
    (tmp_path / "carl").mkdir()
    data = read_images(tmp_path, size=(2, 2), by_client=True)
    assert (data.classes, data.clients) == (("Cat", "cat"), ("anna", "berta"))
    assert "anna/Cat and berta/cat are read as two classes" in data.understood
    assert "1 client without examples is left out: carl" in data.understood
    # But the letters a and A in one folder are two
    save(UPRIGHT, tmp_path / "anna" / "cat" / "1.png")
    assert read_images(tmp_path / "anna", size=(2, 2)).classes == ("Cat", "cat")


def test_masks_beside_photos_are_no_examples(tmp_path: Path) -> None:
    for name in ("cat/a.png", "cat/a_mask.tif", "dog/b.jpg", "dog/b_mask.tif", "fox/c.tif"):
        save(UPRIGHT, tmp_path / name)
    data = read_images(tmp_path, size=(2, 2))
    assert data.y.tolist() == [0, 1, 2]
    assert "not read: cat/a_mask.tif, dog/b_mask.tif. To read them" in data.doubts[0]
    for files, labels in (("*", [0, 0, 1, 1, 2]), ("*_MASK.*", [0, 1]), ("!*_mask.*", [0, 1, 2])):
        data = read_images(tmp_path, size=(2, 2), files=files)
        assert (data.y.tolist(), data.doubts) == (labels, ())


def test_a_white_shape_on_a_transparent_ground_stays_visible(tmp_path: Path) -> None:
    shape = np.full((6, 4, 4), 255, np.uint8)
    shape[0] = [*RED, 0]
    path = save(shape, tmp_path / "icons" / "a.png")
    assert seen(path)[:2, 0].tolist() == [[0, 0, 0], WHITE]
    assert "put on black: a.png" in read_images(tmp_path, size=(6, 4)).doubts[0]
    assert seen(path, background="blue")[:2, 0].tolist() == [BLUE, WHITE]
    assert seen(path, background=None)[:2, 0].tolist() == [RED, WHITE]
    with pytest.raises(UserError, match="background='plaid' must be a colour"):
        seen(path, background="plaid")


def test_arguments_give_the_stored_direction_and_the_order_of_text(tmp_path: Path) -> None:
    path = save(UPRIGHT, tmp_path / "2" / "a.png", **on_its_side())
    assert seen(path, rotate=False).tolist() == UPRIGHT.tolist()
    save(UPRIGHT, tmp_path / "10" / "a.png")
    data = read_images(tmp_path, size=(2, 2), class_order="text")
    assert (data.classes, data.y.tolist()) == (("10", "2"), [1, 0])


def test_the_user_names_the_value_of_white(tmp_path: Path) -> None:
    grey = save(np.full((6, 4), 2048, np.uint16), tmp_path / "grey" / "cats" / "a.png")
    assert seen(grey, max_value=4095).max() == 128
    grey.write_bytes(in_16_bits(2048))
    assert seen(grey, max_value=4095).max() == 128
    fractions = save(np.full((6, 4), 0.2, np.float32), tmp_path / "float" / "cats" / "a.tif")
    assert seen(fractions, max_value=1).max() == 51


def measured(values: Any) -> Callable[[Path], object]:
    return lambda folder: save(np.full((6, 4), values), folder / "cats" / "a.tif")


def wide(folder: Path) -> None:
    """A scan of 400 million pixels, of which the file holds one line."""
    path = save(Image.new("1", (20_000, 1)), folder / "cats" / "a.bmp")
    written = bytearray(path.read_bytes())
    written[22:26] = (20_000).to_bytes(4, "little")
    path.write_bytes(written)


def damaged(folder: Path) -> None:
    path = save(UPRIGHT, folder / "cats" / "a.png")
    path.write_bytes(path.read_bytes()[:50])


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (
            wide,
            "cats/a.bmp has 20000 × 20000 pixels, but Fluffle reads at most 178 million. Make",
        ),
        (damaged, "cats/a.png cannot be read as an image"),
        (measured(np.float32(0.5)), "cats/a.tif has pixel values from 0.5 to"),
        (measured(np.uint16(4000)), "cats/a.tif have 16 bits, but no value"),
        (lambda f: save(UPRIGHT, f / "a.png"), "contains images, but no folders. Create a folder"),
        (
            lambda f: save(UPRIGHT, f / "anna" / "cats" / "a.png"),
            "anna has no file that ends with .png, .jpg, .jpeg, .tif, .bmp, .gif, .webp. If",
        ),
    ],
)
def test_pictures_that_cannot_be_read_are_named(
    tmp_path: Path, make: Callable[[Path], object], says: str
) -> None:
    make(tmp_path)
    with pytest.raises(UserError, match=re.escape(says)) as raised:
        read_images(tmp_path, size=(6, 4))
    assert "\n" not in str(raised.value)


def test_mistaken_arguments_are_told_the_right_ones(tmp_path: Path) -> None:
    save(UPRIGHT, tmp_path / "cats" / "a.png")
    with pytest.raises(UserError, match=r"omit by_client=True if cats is a class"):
        read_images(tmp_path, size=(6, 4), by_client=True)
    with pytest.raises(UserError, match=r"a\.png is a file, not a folder"):
        read_images(tmp_path / "cats" / "a.png", size=(6, 4))
    with pytest.raises(
        UserError, match=r"must be the height and the width, such as size=\(64, 64\)"
    ):
        read_images(tmp_path, size=64)  # type: ignore[arg-type]
