"""The file of --hosts, as people write it."""

from pathlib import Path

import pytest

from fluffle.base.errors import UserError
from fluffle.hosts.hosts_file import HostsFile


def words_of(tmp_path: Path, content: bytes) -> list[list[str]]:
    (tmp_path / "hosts.txt").write_bytes(content)
    return [destination.words for destination in HostsFile(tmp_path / "hosts.txt").destinations]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("gpu-1", "gpu-1"),
        ("export -p 2222", "-p 2222 export"),
        ("root@192.0.2.7  # the cheap one, it's a T4", "root@192.0.2.7"),
        ("root@192.0.2.7:2222", "-p 2222 root@192.0.2.7"),
        ("ssh://root@gpu.example:2222", "-p 2222 root@gpu.example"),
        ("ssh -p 2222 root@192.0.2.7", "-p 2222 root@192.0.2.7"),
        ("ssh root@192.0.2.7 -p2222 -i key", "-i key -p 2222 root@192.0.2.7"),
        ("ssh -l me -J you@gate:22,inner gpu", "-J you@gate:22,inner me@gpu"),
        ("ssh -p 22 root@gpu -L 8080:localhost:8080", "-p 22 root@gpu"),
        ("me@lab.example@gate", "me@lab.example@gate"),
        ("root@2001:db8::7", "root@2001:db8::7"),
        ("ssh://[2001:db8::7]:2222", "-p 2222 2001:db8::7"),
    ],
)
def test_the_forms_of_a_line(tmp_path: Path, line: str, words: str) -> None:
    assert words_of(tmp_path, line.encode()) == [words.split()]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_from_any_editor(tmp_path: Path, encoding: str, said: list[str]) -> None:
    text = "a\r\n\r\n# 租的机器\r\n  b:22 \r\nssh -p 22 b"
    assert words_of(tmp_path, text.encode(encoding)) == [["a"], ["-p", "22", "b"]]
    assert "line 5 repeats line 4" in said[0]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("-oProxyCommand=true", "Remove -o"),
        ("ssh -p 22 root@gpu -R 8080:localhost:8080", "Remove -R"),
        ("root@-gpu", "not one SSH destination"),
        ("gpu;true", "not one SSH destination"),
        ("$(true)@gpu", "not one SSH destination"),
        ("ssh -J 'a;true' gpu", "-J needs one valid value"),
        ("root@gpu carrot", "not one SSH destination"),
        ("ssh://root:carrot@gpu", "not one SSH destination"),
        ("ssh", "not one SSH destination"),
        ("ssh gpu -p", "-p needs one valid value"),
        ("gpu:70000", "no port 70000"),
        ("ssh -p 1 gpu:2", "named twice"),
        ("'gpu", "quotation"),
        ("TOKEN=carrot", "begin it with export"),
        ("export NOT_SET_ANYWHERE", "is not set here"),
        ("export TOKEN = carrot", "is not set here"),
        ("export TOKEN=carrot$MORE", "write export TOKEN"),
        ("PYTHONPATH=carrot gpu", "sets PYTHONPATH on the hosts itself"),
    ],
)
def test_a_wrong_line_is_named_without_its_password(tmp_path: Path, line: str, cause: str) -> None:
    with pytest.raises(UserError, match=f"line 2: .*{cause}") as raised:
        words_of(tmp_path, f"good\n{line}\n".encode())
    assert "carrot" not in str(raised.value)


def test_variables_for_all_hosts_and_for_one(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("TOKEN", "carrot")
    (tmp_path / "hosts.txt").write_text("a\nDISK='/my disk' ssh b\nexport TOKEN DISK=/data\nexport")
    a, b, named_export = HostsFile(tmp_path / "hosts.txt").destinations
    assert dict(a.variables) == {"TOKEN": "carrot", "DISK": "/data"}
    assert dict(b.variables) == {"TOKEN": "carrot", "DISK": "/my disk"}
    assert named_export.host == "export"
    assert "carrot" not in f"{a} {a!r}"


def test_a_file_that_is_being_saved_changes_nothing(tmp_path: Path) -> None:
    path = tmp_path / "hosts.txt"
    path.write_text("a\n")
    file = HostsFile(path)
    seen = []
    for text in ("", "a\nb", "a\nb", None, None, "b", "b"):
        path.unlink(missing_ok=True) if text is None else path.write_text(text)
        file.look_again()
        seen.append("".join(one.host for one in file.destinations))
    assert seen == ["a", "a", "ab", "ab", "ab", "ab", "b"]


def test_a_file_without_hosts(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="names no host"):
        words_of(tmp_path, b"# none yet\n")
    with pytest.raises(UserError, match="Name a file with one SSH destination"):
        HostsFile(tmp_path / "root@gpu")
