"""The page that lists every module with the start of its docstring. ``make docs`` adds this
page.
"""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGES = ("schemas", "broker", "aggregator", "worker", "src/fluffle")
LONGEST = 150
HEAD = """# Every module

[Architecture](architecture.md) describes how the modules work together.
"""


def said(path: Path) -> str:
    """Returns the first paragraph of a module's docstring, or its first sentence if the
    paragraph is long.
    """
    docstring = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
    first = " ".join(docstring.split("\n\n")[0].split()).rstrip(":").replace("``", "`")
    return first if len(first) <= LONGEST else re.split(r"(?<=\.) (?=[A-Z])", first)[0]


def packages() -> list[Path]:
    """Returns every folder with modules, relative to the root. A package comes before the packages
    inside it.
    """
    found = []
    for package in PACKAGES:
        inside = sorted(path.parent for path in (ROOT / package).rglob("__init__.py"))
        linked = [ROOT / package / name for name in PACKAGES]
        found += [p for p in inside if not any(p.is_relative_to(link) for link in linked)]
    return [path.relative_to(ROOT) for path in found]


def page() -> str:
    """Returns the page as Markdown."""
    lines = [HEAD]
    for package in packages():
        lines += [f"## {package}/\n", said(ROOT / package / "__init__.py") + "\n"]
        modules = sorted((ROOT / package).glob("*.py"))
        told = [path for path in modules if path.name != "__init__.py"]
        if told:
            rows = [f"| `{path.name}` | {said(path)} |" for path in told]
            lines += ["| module | |", "| --- | --- |", *rows, ""]
    return "\n".join(lines).rstrip() + "\n"
