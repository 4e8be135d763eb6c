"""The page about the architecture shows the tree as it is."""

import re

from tests.docs import ROOT

PAGE = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
TOP = ("aggregator", "broker", "schemas", "worker", "src/fluffle")


def test_the_tree_has_every_package_and_no_other() -> None:
    tree = PAGE.partition("## Packages")[2].split("```")[1].strip()
    shown = set()
    for block in re.split(r"\n(?=\S)", tree):
        top, *inside = re.findall(r"(\S+)/(?!\S)", block)
        shown |= {f"{top}/{name}" for name in inside}
    packages = {
        f"{top}/{file.parent.name}"
        for top in TOP
        for file in (ROOT / top).glob("*/__init__.py")
        if not file.parent.is_symlink()
    }
    assert shown == packages


def test_every_file_that_the_page_names_exists() -> None:
    files = re.findall(r"`(\w+/[\w/]+\.py)`", PAGE)
    assert "worker/services/slot.py" in files
    places = (ROOT, ROOT / "src" / "fluffle")
    assert [name for name in files if not any((place / name).exists() for place in places)] == []
