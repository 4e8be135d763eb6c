"""Renders a table in LaTeX, so that users' text is printed as it was written."""

import logging
import re
import unicodedata

from fluffle.tabular.table import PrintedCell, PrintedTable, capitalise

_log = logging.getLogger(__name__)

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


def as_latex(table: PrintedTable) -> str:
    """Returns the table in LaTeX (booktabs). With a caption, LaTeX chooses the table's place."""
    heads = [[_escape(capitalise(column.head)) for column in table.columns]]
    if any(column.unit for column in table.columns):
        heads.append([_escape(column.unit) for column in table.columns])
    alignments = "".join("r" if column.is_number else "l" for column in table.columns)
    lines = [
        rf"\begin{{tabular}}{{@{{}}{alignments}@{{}}}}",
        r"\toprule",
        *(rf"{' & '.join(head)} \\" for head in heads),
        r"\midrule",
        *(rf"{' & '.join(map(_cell, row))} \\" for row in table.rows),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    if table.caption:
        lines = [
            r"\begin{table}",
            r"\centering",
            r"\small",
            r"\setlength{\tabcolsep}{3pt}",
            rf"\caption{{{_escape(table.caption)}}}",
            rf"\label{{tab:{table.label}}}",
            r"\medskip",
            *lines,
            r"\end{table}",
        ]
    text = "\n".join(lines) + "\n"
    if unknown := _unknown_characters(text):
        _log.warning(
            "pdfLaTeX cannot print %s with its default fonts. Compile the table with XeLaTeX or "
            "LuaLaTeX, and a font that has these characters.",
            unknown if len(unknown) <= 20 else f"{unknown[:19]}…",
        )
    return text


def _cell(cell: PrintedCell) -> str:
    value = cell.value
    spread = cell.spread
    if not re.fullmatch(r"-?\d[\d,.]*", value):
        text = "--" if value == "–" else _escape(value)
        return rf"\textbf{{{text}}}" if cell.is_best else text
    text = value.replace(",", "{,}") + (rf" \pm {spread.replace(',', '{,}')}" if spread else "")
    return rf"$\mathbf{{{text}}}$" if cell.is_best else f"${text}$"


def _escape(text: str) -> str:
    """Returns the text for a cell or the caption of a table in LaTeX."""
    escaped = "".join(_LATEX.get(character, character) for character in _composed(text))
    escaped = re.sub(r"([-',])(?=\1)", r"\1{}", escaped)  # LaTeX would join two such characters
    # The command that ends the row before would take these characters as its argument.
    return re.sub(r"^(\s*)([\[*])", r"\1{\2}", escaped)


def _unknown_characters(text: str) -> str:
    """Returns the characters of an escaped text for which pdfLaTeX has no font."""
    return "".join(dict.fromkeys(character for character in text if not _is_known(character)))


def _composed(text: str) -> str:
    """LaTeX reads é only as one character, and not as an e with a combining accent."""
    return unicodedata.normalize("NFC", text)


def _is_known(character: str) -> bool:
    is_latin = character.isalpha() and ord(character) < 0x180  # up to Latin Extended-A
    return (
        character.isascii() or (is_latin and character not in _NOT_IN_OT1) or character in _IN_UTF8
    )
