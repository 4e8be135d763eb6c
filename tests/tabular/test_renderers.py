"""A reader of each format finds the text that the table was given."""

import csv
import io
import json
import random
import re
import string
from xml.etree import ElementTree

import pytest
from markdown_it import MarkdownIt
from rich.console import Console

from fluffle.tabular.dataframe import as_dataframe
from fluffle.tabular.formats import SUFFIXES, export_rows, export_tables
from fluffle.tabular.html import as_html
from fluffle.tabular.json import as_json_object
from fluffle.tabular.table import PrintedCell, PrintedTable
from fluffle.tabular.terminal import as_rich_table

PIECES = [
    *string.punctuation,
    *("A", "A B", "é", "--", "''", "**", "~~", "<b>", "</td>", "&amp;", "&#36;", "[a](b)"),
    *("[red]", "[/]", ":smile:", r"\input{a}", r"\\", "=A1", "{{ A }}", "- A", "1. A", "---"),
]
LATEX_COMMANDS = {
    **{rf"\{character}": character for character in "&%$#_{}"},
    r"\textbackslash{}": "\\",
    r"\textasciitilde{}": "~",
    r"\textasciicircum{}": "^",
    r"\textasciigrave{}": "`",
    r"\textless{}": "<",
    r"\textgreater{}": ">",
    r"\textbar{}": "|",
    r"\texttt{\char34}": '"',
    "{[}": "[",
    "{*}": "*",
    "{}": "",
}


def table_of(text):
    return PrintedTable.from_rows([text, text], [[text, PrintedCell(text, remark=text)]], text)


def texts_in(html, *paths):
    page = ElementTree.fromstring(f"<body>{html}</body>")
    return [page.findtext(f".//{path}") for path in paths]


def through_terminal(text, path):
    console = Console(file=io.StringIO(), width=500)
    console.print(as_rich_table(table_of(text)))
    return re.split(r"\s{2,}|\n", console.file.getvalue().strip())


def through_markdown(text, path):
    parser = MarkdownIt().enable(["table", "strikethrough"])
    html = parser.render(export_tables([table_of(text)], "markdown", None))
    return texts_in(html, "p", "th[1]", "th[2]", "td[1]", "td[2]")


def through_html(text, path):
    html = as_html(table_of(text), id=text)
    value, *others = texts_in(html, "tbody//td", "tbody//th", "thead//th", "small", "p")
    return [value.removesuffix(" "), *others]


def through_latex(text, path):
    latex = export_tables([table_of(text)], "latex", None)
    (caption,) = re.findall(r"\\caption\{(.*)\}\n", latex)
    heads, row = re.findall(r"(.*) & (.*) \\\\\n", latex)
    commands = re.compile("|".join(map(re.escape, LATEX_COMMANDS)))
    for cell in (caption, *heads, *row):
        assert not re.search(r"""[\\&%$#_{}~^<>|"`]|--|''|,,|^[\[*]""", commands.sub(" ", cell))
        yield commands.sub(lambda match: LATEX_COMMANDS[match[0]], cell)


def through_json_object(text, path):
    shown = json.loads(json.dumps(as_json_object(table_of(text))))
    heads, row = shown["rows"]
    return [shown["title"], *heads, *row]


def through_csv(text, path):
    heads, row = csv.reader(io.StringIO(export_rows([{text: text}], "csv", None)))
    for cell in (*heads, *row):
        assert cell[0] not in "=+-@"
        yield cell.removeprefix("'") if text[0] in "=+-@" else cell


def through_json(text, path):
    (row,) = json.loads(export_rows([{text: text}], "json", None))
    return row.popitem()


def through_parquet(text, path):
    from pyarrow import parquet

    export_rows([{text: text}], "parquet", path)
    (row,) = parquet.ParquetFile(path).read().to_pylist()
    return row.popitem()


def through_dataframe(text, path):
    (row,) = as_dataframe([{text: text}]).to_dict("records")
    return row.popitem()


@pytest.mark.parametrize("kind", [*SUFFIXES, "terminal", "html", "json_object", "dataframe"])
def test_text_stays_text(kind, tmp_path):
    write_and_read = globals()[f"through_{kind}"]
    generator = random.Random(0)
    mixed = ["".join(generator.choices(PIECES, k=generator.randint(2, 6))) for _ in range(200)]
    for text in (*PIECES, *mixed):
        assert set(write_and_read(text, tmp_path / "table")) == {text}
