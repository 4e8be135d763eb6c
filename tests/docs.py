"""The documentation's pages and code blocks, for tests that run them."""

import re
import sys
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]
sys.path.append(str(ROOT / "scripts"))  # as mkdocs does

import modules as modules  # noqa: E402
import public_names as public_names  # noqa: E402
import reference  # noqa: E402

#: Pages that a build of the site generates.
MADE = {
    "docs/reference/experiment.md": reference.experiment_page,
    "docs/reference/commands.md": reference.commands_page,
    "docs/modules.md": modules.page,
}


_CHINESE = ROOT / "docs/zh"
#: Chinese pages and their originals. test_translation.py compares them.
TRANSLATED = {"README.zh-CN.md": "README.md"} | {
    f"docs/zh/{name}": f"docs/{name}"
    for name in sorted(path.relative_to(_CHINESE).as_posix() for path in _CHINESE.rglob("*.md"))
}


def pages() -> list[str]:
    """README and every page of docs/ without translations, by path from the root."""
    found = [path.relative_to(ROOT).as_posix() for path in (ROOT / "docs").rglob("*.md")]
    return ["README.md", *sorted(set(found) - set(TRANSLATED))]


@cache
def text_of(page: str) -> str:
    """The Markdown of a page, which may be generated."""
    return MADE[page]() if page in MADE else (ROOT / page).read_text(encoding="utf-8")


def blocks(page: str) -> list[tuple[str, str]]:
    """The fenced blocks of a page: language and text."""
    return re.findall(r"^```(\w*)\n(.*?)^```", text_of(page), re.M | re.S)


def extension(name: str) -> str:
    """The text of a file in examples/extensions."""
    return (ROOT / "examples" / "extensions" / name).read_text(encoding="utf-8")


def example(page: str, containing: str) -> str:
    """The only fenced block of a page that contains this text."""
    (found,) = [block for _, block in blocks(page) if containing in block]
    return found


def without_blocks(page: str) -> str:
    """A page without its fenced blocks."""
    return re.sub(r"^```.*?^```", "", text_of(page), flags=re.M | re.S)
