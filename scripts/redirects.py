"""A hook of `make docs` that leads from the manual's earlier addresses to the present ones.

redirects.txt has the table. A browser does not send the anchor of an address to the server, so a
script in the page looks it up. For a page that was removed, the site gets one with only this script
and a link.
"""

import json
import posixpath
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.pages import Page

_SCRIPT = """<script>{{
const places = {places};
const place = places[decodeURIComponent(location.hash)] ?? places[""];
if (place) location.replace(place);
}}</script>"""
_REMOVED_PAGE = """<!doctype html>
<meta charset="utf-8">
<title>Moved</title>
{script}
<p>This page has moved to <a href="{place}">{place}</a>.</p>
"""


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Add the script to a page that has lost sections."""
    places = _places().get(page.file.dest_uri)
    return html + _script(places) if places else html


def on_post_build(config: MkDocsConfig) -> None:
    """Write a page at the address of each removed one."""
    for page, places in _places().items():
        if "" in places:
            path = Path(config.site_dir, page)
            path.parent.mkdir(parents=True, exist_ok=True)
            text = _REMOVED_PAGE.format(script=_script(places), place=places[""])
            path.write_text(text, encoding="utf-8")


def _places() -> dict[str, dict[str, str]]:
    """Returns the relative address of each new place, by the old page and its "#anchor" or ""."""
    places: dict[str, dict[str, str]] = {}
    for line in Path(__file__).with_suffix(".txt").read_text(encoding="utf-8").splitlines():
        if line and not line.startswith("#"):
            old, new = line.replace(".md", ".html").split()
            page, sign, anchor = old.partition("#")
            folder = posixpath.dirname(page) or "."
            places.setdefault(page, {})[sign + anchor] = posixpath.relpath(new, folder)
    return places


def _script(places: dict[str, str]) -> str:
    return _SCRIPT.format(places=json.dumps(places))
