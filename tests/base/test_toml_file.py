"""Every TOML file is read as Windows saves it, and its mistakes are explained in the same way."""

from collections.abc import Callable
from pathlib import Path

import pytest

from fluffle.config.experiment_file import read_document
from fluffle.schemas import UserError
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.setup.folder import SiteFolder

SITE = 'name = "north"\nbroker = "amqps://hub"\n'
Reader = Callable[[Path], object]


def read_site(path: Path) -> SiteFolder:
    return SiteFolder.read(path.parent)


READERS = pytest.mark.parametrize(
    ("read", "text"),
    [(read_site, SITE), (SitePolicy.read, "# no limits\n"), (read_document, "seed = 1\n")],
    ids=["site", "policy", "experiment"],
)


@READERS
def test_a_byte_order_mark_changes_nothing(tmp_path: Path, read: Reader, text: str) -> None:
    path = tmp_path / "site.toml"
    path.write_text(text)
    plain = read(path)
    path.write_text(text, encoding="utf-8-sig", newline="\r\n")
    assert read(path) == plain


@READERS
@pytest.mark.parametrize("value", [r"C:\Users\data", r"C:\temp\new"])
def test_a_windows_path_is_explained(tmp_path: Path, read: Reader, text: str, value: str) -> None:
    path = tmp_path / "site.toml"
    path.write_text(f'{text}data = "{value}"\n')
    with pytest.raises(UserError, match=r"line \d: write / instead of \\ in paths"):
        read(path)


def test_a_backslash_in_the_path_of_a_site_is_no_tab(tmp_path: Path) -> None:
    path = tmp_path / "site.toml"
    path.write_text(SITE + r'data = "visits\train"')
    with pytest.raises(UserError, match=r"data has a tab .*: write / instead"):
        read_site(path)
    path.write_text(SITE + r"data = 'C:\temp'")
    assert read_site(path).data == r"C:\temp"


def test_an_error_does_not_show_the_password_of_the_broker(tmp_path: Path) -> None:
    path = tmp_path / "site.toml"
    path.write_text("broker = amqps://north:secret@hub\n")
    with pytest.raises(UserError, match="line 1, column 10") as raised:
        read_site(path)
    assert "secret" not in str(raised.value)
