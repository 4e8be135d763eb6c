"""Files that a command is told to write: nothing of another kind is written over."""

from collections.abc import Callable
from pathlib import Path

import pytest
from matplotlib.figure import Figure
from typer.testing import CliRunner

from fluffle.commands.app import app
from fluffle.schemas import UserError
from fluffle.site.setup.certificates import make_authority, make_request
from fluffle.worker.services.answer_journal import AnswerJournal
from tests.runs import write_run


def contents(folder: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for path in folder.rglob("*")
        if path.is_file() and not path.name.startswith("ledger.sqlite-")
    }


@pytest.mark.parametrize(
    "words",
    [
        ("export", "run", "--format", "npz", "--out", "run/ledger.sqlite"),
        ("export", "run", "--format", "csv", "--out", "experiment.toml"),
        ("export", "run", "--format", "jsonl", "--out", "run/weights"),
        ("report", "run", "--out", "."),
        ("report", "run", "--out", "mine"),
        ("export", "run", "--format", "saved_model", "--out", "mine"),
        ("broker", "definitions", "experiment.toml", "passwords"),
        ("broker", "users", ".", "--redraw", "worker"),
        ("broker", "remove", "worker", "--passwords", "."),
        ("site", "invite", "north", "passwords", "--broker", "amqps://b/%2F"),
        ("data", "show", "synthetic", "--out", "experiment.toml"),
    ],
)
def test_what_is_of_another_kind_is_not_written_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    # Given a run, and files of a user's own
    write_run(tmp_path / "run")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine").mkdir()
    names = ("experiment.toml", "report.html", "accuracy.svg", "worker", "north.invitation.json")
    for name in (*names, "mine/report.html"):
        (tmp_path / name).write_text("<title>My report</title>\n<p>")
    before = contents(tmp_path)
    # When a command is told to write there
    done = CliRunner().invoke(app, words)
    # Then it says so in one line, and nothing has changed
    assert isinstance(done.exception, UserError), done.output
    assert "Nothing was changed." in str(done.exception)
    assert "\n" not in str(done.exception)
    assert contents(tmp_path) == before


def test_what_was_written_before_is_written_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_run(tmp_path / "run")
    monkeypatch.chdir(tmp_path)
    for _ in range(2):
        done = CliRunner().invoke(app, ("export", "run", "--format", "csv", "--out", "a.csv"))
        assert done.exit_code == 0, done.exception


@pytest.mark.nightly
def test_a_report_replaces_its_figures_but_none_that_the_user_has_made(tmp_path: Path) -> None:
    words = ["report", str(write_run(tmp_path / "run"))]
    for _ in range(2):
        assert CliRunner().invoke(app, words).exit_code == 0
    for kind in ("svg", "pdf"):
        file = min(tmp_path.glob(f"run/report/*.{kind}"))
        Figure().savefig(file)
        before = contents(tmp_path)
        assert f"{file} already exists" in str(CliRunner().invoke(app, words).exception)
        assert contents(tmp_path) == before
        file.unlink()


def test_a_certificate_replaces_only_an_earlier_one_of_its_site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    make_authority(Path())

    def sign(name: str, *more: str) -> str:
        request = str(make_request(Path(), name))
        words = ["site", "sign", name, request, "--ca", "ca.pem", "--ca-key", "ca.key", *more]
        return str(CliRunner().invoke(app, words).exception or "")

    assert sign("north") == sign("north") == ""
    assert "is an input" in sign("ca")
    assert "is an input" in sign("north", "--out", "north.request.pem")
    Path("broker.pem").write_bytes(Path("ca.pem").read_bytes())
    assert "already exists" in sign("broker")


def test_a_password_is_one_line(tmp_path: Path) -> None:
    # Given a folder in which a user's name is that of another file
    (tmp_path / "worker").write_text("import fluffle\nprint('mine')\n")
    # When, then
    done = CliRunner().invoke(app, ["broker", "users", str(tmp_path)])
    assert "worker does not contain a password" in str(done.exception)


@pytest.mark.parametrize("write", [lambda p: write_run(p.parent), lambda p: p.write_text("# x\n")])
def test_a_journal_is_appended_to_no_other_file(
    tmp_path: Path, write: Callable[[Path], object]
) -> None:
    path = tmp_path / "ledger.sqlite"
    write(path)
    before = path.read_bytes()
    with pytest.raises(UserError, match="already exists and is not a journal"):
        AnswerJournal(path)
    assert path.read_bytes() == before
