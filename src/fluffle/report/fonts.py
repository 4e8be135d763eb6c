"""Finds installed fonts for characters that the figures' own font lacks, such as Chinese ones."""

import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

from matplotlib import font_manager
from matplotlib.figure import Figure
from matplotlib.ft2font import FT2Font
from matplotlib.text import Text

from fluffle.base.logs import WarnOnce, silence_logger

_log = logging.getLogger(__name__)
_warn = WarnOnce(_log)

#: Matplotlib includes this font.
FONT = "DejaVu Sans"


def families_for(text: str) -> list[str]:
    """Returns the font families that are needed to draw this text."""
    families = (_family_with(character) for character in text if not character.isascii())
    return [*dict.fromkeys([FONT, *filter(None, families)])]


def choose_fonts(figure: Figure) -> None:
    """Give each text of a figure the fonts that it needs. If no font has a character, warn."""
    for label in figure.findobj(Text):
        text = label.get_text()
        if text.isascii():
            continue
        label.set_fontfamily(families_for(text))
        if any(not character.isascii() and _family_with(character) is None for character in text):
            _warn(
                "No installed font has all characters of the names in this figure, so PDF and PNG "
                "files show boxes. Install a font for these characters, such as Noto Sans CJK for "
                "Chinese."
            )


@contextmanager
def without_glyph_warnings() -> Iterator[None]:
    """Matplotlib warns for each missing character, each time that it measures or draws it."""
    # It also warns if a font has no bold letters.
    with warnings.catch_warnings(), silence_logger(logging.getLogger(font_manager.__name__)):
        warnings.filterwarnings("ignore", r"Glyph \d+ .* missing from")
        yield


@cache
def _family_with(character: str) -> str | None:
    """Returns the family of a font that has this character; None if there is none."""
    if _has(font_manager.findfont(FONT), character):
        return FONT
    return next((font.name for font in _installed() if _has(font.fname, character)), None)


@cache
def _installed() -> list[font_manager.FontEntry]:
    """Returns the upright fonts of this machine, first those without serifs."""
    manager = font_manager.fontManager
    # Matplotlib's list is from its first start, and lacks fonts that were installed later.
    for file in {*font_manager.findSystemFonts()} - {font.fname for font in manager.ttflist}:
        with suppress(OSError, RuntimeError, NotImplementedError):  # not a font with outlines
            manager.addfont(file)
    fonts = [font for font in manager.ttflist if font.style == "normal"]
    # This font has a box for each character.
    fonts = [font for font in fonts if not font.name.startswith(("Last Resort", ".LastResort"))]
    return sorted(fonts, key=lambda font: ("Sans" not in font.name, font.name, font.fname))


def _has(file: str, character: str) -> bool:
    with suppress(OSError, RuntimeError):
        return FT2Font(file).get_char_index(ord(character)) != 0
    return False
