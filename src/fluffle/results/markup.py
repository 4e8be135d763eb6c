"""Escapes users' text for LaTeX and Markdown, so that it is printed as it was written."""

from __future__ import annotations

import re
import unicodedata

_GREEK = dict(
    zip(
        "αβγδεζηθικλμµνξπρςστυφχψωϵϕΓΔΘΛΞΠΣΥΦΨΩ",
        "alpha beta gamma delta varepsilon zeta eta theta iota kappa lambda mu mu nu xi pi rho "  # noqa: SIM905
        "varsigma sigma tau upsilon varphi chi psi omega epsilon phi "
        "Gamma Delta Theta Lambda Xi Pi Sigma Upsilon Phi Psi Omega".split(),
        strict=True,
    )
)
_OPERATORS = {
    "±": "pm",
    "≤": "leq",
    "≥": "geq",
    "≠": "neq",
    "≈": "approx",
    "≪": "ll",
    "≫": "gg",
    "∞": "infty",
    "√": "surd",
    "∑": "sum",
    "∇": "nabla",
    "∂": "partial",
    "∈": "in",
    "∝": "propto",
    "↔": "leftrightarrow",
    "⇒": "Rightarrow",
    "★": "star",
    "ℓ": "ell",
}
#: What pdfLaTeX prints without further packages, and with every font encoding.
_LATEX = {
    **{character: rf"\{character}" for character in "&%$#_{}"},
    **{character: rf"$\{name}$" for character, name in (_GREEK | _OPERATORS).items()},
    **{digit: f"$^{number}$" for number, digit in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")},
    **{digit: f"$_{number}$" for number, digit in enumerate("₀₁₂₃₄₅₆₇₈₉")},
    # These Greek letters look like Latin letters, and have no command.
    **dict(zip("οΑΒΕΖΗΙΚΜΝΟΡΤΧ", "oABEZHIKMNOPTX", strict=True)),
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "−": "$-$",
    '"': r"\texttt{\char34}",
    "`": r"\textasciigrave{}",
    "\n": " ",
}
#: Other characters besides Latin letters that LaTeX reads in UTF-8.
_IN_UTF8 = "–—…‘’“”·×÷°§†‡•€£¥©®™←→↑↓½¼¾‰¡¿\N{NO-BREAK SPACE}"
#: Latin letters that LaTeX's default font encoding lacks.
_NOT_IN_OT1 = "ÐÞðþĄąĐđĘęĦħĮįĸĿŀŉŊŋŦŧŲųſ"
#: Backslashes before these characters are printed by some dialects of Markdown.
_ENTITIES = str.maketrans({"<": "&lt;", ">": "&gt;", "~": "&#126;", "$": "&#36;", "\n": " "})


def in_latex(text: str) -> str:
    """Returns the text for a cell or the caption of a table in LaTeX."""
    escaped = "".join(_LATEX.get(character, character) for character in _composed(text))
    escaped = re.sub(r"([-',])(?=\1)", r"\1{}", escaped)  # LaTeX would join two such characters
    # The command that ends the row before would take these characters as its argument.
    return re.sub(r"^(\s*)([\[*])", r"\1{\2}", escaped)


def unknown_to_latex(text: str) -> str:
    """Returns the characters of an escaped text for which pdfLaTeX has no font."""
    return "".join(dict.fromkeys(character for character in text if not _is_known(character)))


def in_markdown(text: str) -> str:
    """Returns the text for a cell or the caption of a table in Markdown."""
    # An underscore between two letters or digits starts no emphasis.
    escaped = re.sub(r"[\\`*\[\]|]|^#|(?<![^\W_])_|_(?![^\W_])", r"\\\g<0>", text)
    escaped = re.sub(r"&(?=#?\w+;)", "&amp;", escaped)
    return escaped.translate(_ENTITIES)


def _composed(text: str) -> str:
    """LaTeX reads é only as one character, and not as an e with a combining accent."""
    return unicodedata.normalize("NFC", text)


def _is_known(character: str) -> bool:
    is_latin = character.isalpha() and ord(character) < 0x180  # up to Latin Extended-A
    return (
        character.isascii() or (is_latin and character not in _NOT_IN_OT1) or character in _IN_UTF8
    )
