"""``fluffle site`` and ``fluffle audit``: from an invitation to a log that can be checked."""

import csv
import hashlib
import json
import re
import shlex
import socket
import ssl
import stat
import subprocess
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest
import trustme
import yaml
from filelock import FileLock
from typer.testing import CliRunner

from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters
from fluffle.commands.app import app
from fluffle.doctor.rabbitmq import find_settings
from fluffle.schemas import UserError
from fluffle.site.audit_log import AuditLog
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.setup.invitation import Invitation
from fluffle.site.setup.process_lock import hold_site_lock
from fluffle.worker.tasks import registry as tasks
from tests.cli import says
from tests.site.policies import turn_off_sandbox, write_policy
from tests.site.small_task import TASK


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """A site that was invited, has a task and data, and a policy without limits."""
    says(
        *("site", "invite", "lab-1", tmp_path / "passwords", "--out", tmp_path / "lab-1.json"),
        *("--broker", "amqps://broker.example.org/%2F"),
    )
    folder = tmp_path / "site"
    says("site", "init", tmp_path / "lab-1.json", folder)
    turn_off_sandbox(folder)
    data = tmp_path / "data"
    data.mkdir()
    import numpy as np

    np.save(data / "rows.npy", np.arange(30.0).reshape(10, 3))
    (tmp_path / "means.py").write_text(TASK)
    settings = (folder / "site.toml").read_text()
    settings = settings.replace('task = ""', f'task = "{tmp_path / "means.py"}:Means"')
    (folder / "site.toml").write_text(settings.replace('data = ""', f'data = "{data}"'))
    yield folder
    tasks.set_local_task(None, None)


def test_an_invitation_is_for_one_alone_whatever_lay_there(tmp_path: Path) -> None:
    # Given a file that others may read, and one of another kind
    words = ("site", "invite", "lab-1", tmp_path / "passwords", "--broker", "amqps://b/%2F")
    (old := tmp_path / "lab-1.json").write_text("{}")
    old.chmod(0o644)
    (notes := tmp_path / "notes.txt").write_text("mine")
    # When invitations are written there, then nobody else reads the first
    says(*words, "--out", old)
    assert stat.S_IMODE(old.stat().st_mode) == 0o600
    # And the other stays as it is
    done = CliRunner().invoke(app, [str(word) for word in (*words, "--out", notes)])
    assert "already exists" in str(done.exception)
    assert notes.read_text() == "mine"


@pytest.mark.parametrize(
    ("path", "more", "rights_in"),
    [
        ("/lab%2Fa%25b", (), "lab/a%b"),
        ("", (), "/"),
        ("/lab", ("--vhost", "behind-a-proxy"), "behind-a-proxy"),
    ],
)
def test_a_site_gets_its_rights_where_it_will_connect(
    tmp_path: Path, path: str, more: tuple[str, ...], rights_in: str
) -> None:
    printed = says(
        *("site", "invite", "lab-1", tmp_path / "passwords", "--out", tmp_path / "lab-1.json"),
        *("--broker", f"amqps://broker.example.org{path}", *more),
    )
    (line,) = [line for line in printed.splitlines() if "set_permissions" in line]
    assert shlex.split(line)[:5] == ["rabbitmqctl", "set_permissions", "-p", rights_in, "lab-1"]


def test_an_invitation_has_all_that_a_site_needs_and_is_for_it_alone(tmp_path: Path) -> None:
    # Given a coordinator with an authority and a policy to begin with
    ca, policy = tmp_path / "ca.pem", tmp_path / "policy.toml"
    ca.write_text("-----BEGIN CERTIFICATE-----\n")
    policy.write_text("[traffic]\nupdates_an_hour = 5\n")
    out = tmp_path / "lab-1.json"
    # When it invites a site
    printed = says(
        *("site", "invite", "lab-1", tmp_path / "passwords", "--out", out, "--ca", ca),
        *("--policy", policy, "--broker", "amqps://broker.example.org:5671/%2F"),
    )
    # Then the lines for rabbitmqctl are of that user alone, and hold no password
    found = Invitation.read(out)
    users = {line.split()[2] for line in printed.splitlines() if "add_user" in line}
    assert users == {"lab-1"}
    assert found.password not in printed
    assert found.password == (tmp_path / "passwords" / "lab-1").read_text().strip()
    assert stat.S_IMODE(out.stat().st_mode) == 0o600
    # And the site's folder is made of it
    says("site", "init", out, tmp_path / "site")
    site = SiteFolder.read(tmp_path / "site")
    assert (site.name, site.broker) == ("lab-1", "amqps://lab-1@broker.example.org:5671/%2F")
    assert "password_file=" in site.url
    assert found.password not in site.url
    assert (tmp_path / "site" / "policy.toml").read_text() == policy.read_text()
    assert stat.S_IMODE((tmp_path / "site" / "password").stat().st_mode) == 0o600
    # And another password is said to be one, and where it goes
    again = says(
        *("site", "invite", "lab-1", tmp_path / "passwords", "--redraw", "--out", out),
        *("--broker", "amqps://broker.example.org:5671/%2F"),
    )
    assert "has a new password" in again
    assert Invitation.read(out).password not in {found.password, ""}
    policy = tmp_path / "site" / "policy.toml"
    policy.write_text("[alone]")
    assert "has its new password" in says("site", "init", out, tmp_path / "site")
    assert (tmp_path / "site" / "password").read_text().strip() == Invitation.read(out).password
    # And no folder is written over
    assert policy.read_text() == "[alone]"
    with pytest.raises(UserError, match="already has the site lab-1, so nothing was changed"):
        CliRunner().invoke(
            app, ["site", "init", str(out), str(tmp_path / "site")], catch_exceptions=False
        )


@pytest.mark.slow
def test_a_dry_run_shows_what_would_be_sent_and_sends_nothing(folder: Path) -> None:
    # When a site that allows everything looks
    shown = says("site", "check", "--offline", folder)
    # Then it sees the tensors, the numbers, and the hash to allow
    assert "float32 [3]" in shown
    assert "examples 10" in shown
    digest = hashlib.sha256((folder.parent / "means.py").read_bytes()).hexdigest()
    assert digest in shown
    assert not (folder / "audit.jsonl").exists()
    # And, if its policy shares them, the metrics of its held-out examples
    assert "held-out" not in shown.partition("and these numbers")[2]
    write_policy(folder, "[evaluation]\nmin_examples = 0\n")
    assert "and on the held-out examples: loss" in says("site", "check", "--offline", folder)
    # When its policy lists another task
    write_policy(folder, f'[tasks]\nsha256 = ["{"0" * 64}"]\n')
    with pytest.raises(UserError, match="does not list the hash of the task file"):
        CliRunner().invoke(app, ["site", "check", str(folder)], catch_exceptions=False)
    with pytest.raises(UserError, match="does not list the hash of the task file"):
        CliRunner().invoke(app, ["site", "join", str(folder)], catch_exceptions=False)
    # Or lets no tensor leave
    write_policy(folder, '[tensors]\nmay_leave = ["trainable/other"]\n')
    with pytest.raises(UserError, match="this site would send nothing: the policy does not allow"):
        CliRunner().invoke(app, ["site", "check", str(folder)], catch_exceptions=False)


@pytest.mark.slow
def test_a_check_without_a_broker_fails_only_if_asked_for_the_connection(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        where = f"127.0.0.1:{closed.getsockname()[1]}"
        monkeypatch.setenv("HTTPS_PROXY", f"http://{where}")
        settings = folder / "site.toml"
        settings.write_text(settings.read_text().replace("broker.example.org", where))
        shown = says("site", "check", folder)
        assert "examples 10" in shown
        assert "FAILED  TCP" in shown
        assert "ignores the proxy in HTTPS_PROXY" in shown
        assert where not in says("site", "check", folder, "--offline")
        words = ["site", "check", str(folder), "--connection"]
        with pytest.raises(UserError, match="lab-1 cannot connect"):
            CliRunner().invoke(app, words, catch_exceptions=False)


def test_a_key_that_cannot_be_kept_is_one_line(folder: Path) -> None:
    (folder / "signing.key").mkdir()
    with pytest.raises(UserError, match=r"Cannot store a key in .*signing\.key: Is a directory"):
        CliRunner().invoke(app, ["site", "check", str(folder)], catch_exceptions=False)


def test_a_site_cannot_join_twice_from_one_folder(folder: Path) -> None:
    with (
        hold_site_lock(SiteFolder.read(folder)),
        pytest.raises(UserError, match="has already joined"),
    ):
        CliRunner().invoke(app, ["site", "join", str(folder)], catch_exceptions=False)


def test_who_has_not_joined_has_left(folder: Path) -> None:
    assert "had not joined" in says("site", "leave", folder)


def test_who_has_not_said_yet_which_process_he_is_is_waited_for(folder: Path) -> None:
    said: list[str] = []
    leaving = Thread(target=lambda: said.append(says("site", "leave", folder)))
    # Given a site that begins, or ends, while it is told to leave
    with FileLock(folder / ".lock"):
        leaving.start()
        time.sleep(1.0)  # longer than a look at the lock
    # Then whoever tells it sees that it is gone
    leaving.join()
    assert "had not joined" in said[0]


def test_a_log_is_checked_and_written_as_a_table(tmp_path: Path) -> None:
    # Given a log with something in it
    log = AuditLog(tmp_path / "audit.jsonl")
    log.add("sending", type="client-update", bytes=5, message_id="u")
    # Then it can be checked, also against what was seen before
    head = says("audit", "verify", log.path).split()[-1]
    says("audit", "verify", log.path, "--head", head)
    # And read by others
    says("audit", "export", log.path, "--out", tmp_path / "log.csv")
    with (tmp_path / "log.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert [row["what"] for row in rows] == ["begin", "sending"]
    assert rows[1]["bytes"] == "5"
    # And where it cannot be written, that is one line
    words = ["audit", "export", str(log.path), "--out", str(tmp_path / "nowhere" / "log.csv")]
    with pytest.raises(UserError, match="Cannot write"):
        CliRunner().invoke(app, words, catch_exceptions=False)
    # When it is edited
    lines = log.path.read_text().splitlines()
    lines[1] = json.dumps({**json.loads(lines[1]), "bytes": 6})
    log.path.write_text("\n".join(lines) + "\n")
    for command in ("verify", "export"):
        with pytest.raises(UserError, match="line 2 was changed after it was written"):
            CliRunner().invoke(app, ["audit", command, str(log.path)], catch_exceptions=False)


def test_the_api_of_a_broker_with_an_authority_of_its_own_is_believed_by_the_same_file(
    tmp_path: Path,
) -> None:
    # Given a broker whose certificate, that of its API included, is signed by an authority of ours
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)
    with HTTPServer(("127.0.0.1", 0), Api) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, daemon=True).start()
        invite = [
            *("site", "invite", "lab-1", tmp_path / "passwords", "--out", tmp_path / "lab-1.json"),
            *("--broker", "amqps://localhost/%2F"),
            *("--api", f"https://admin:word@localhost:{server.server_port}"),
        ]
        # When a site is invited as the page says, then its user is made
        says(*invite, "--ca", tmp_path / "ca.pem")
        # And without the file the line says which option it is
        with pytest.raises(UserError, match=r"is not signed by .*: name the .* with --tls-ca"):
            CliRunner().invoke(app, [str(word) for word in invite], catch_exceptions=False)
        # And the doctor uses the file for the API, too
        url, api = "amqps://admin:word@localhost/", invite[-1]
        believed = find_settings(add_url_parameters(url, tmp_path / "ca.pem"), "fluffle", str(api))
        assert believed.facts == {"seen": True, "dangers": []}
        doubted = find_settings(url, "fluffle", str(api))
        assert "with --tls-ca" in doubted.found
        assert not doubted.get
        server.shutdown()


class Api(BaseHTTPRequestHandler):
    """Takes whatever it is told, and has nothing."""

    def do_GET(self) -> None:
        self.send_error(404)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()

    do_PUT = do_POST

    def log_message(self, format: str, *args: object) -> None:
        """Nothing."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["systemd", "compose", "kubernetes"])
def test_a_service_keeps_a_site_running_and_cannot_change_its_data(
    tmp_path: Path, kind: str
) -> None:
    # Given an invitation
    words = ("site", "invite", "Lab_1", tmp_path / "passwords", "--out", tmp_path / "lab.json")
    says(*words, "--broker", "amqps://broker.example.org/%2F")
    folder = tmp_path / "the site"
    # When a site asks for a service, then it is told which file to read next
    told = says("site", "init", tmp_path / "lab.json", folder, "--service", kind)
    file = re.search(r"lines? of (.*) say\.", " ".join(told.split()))
    assert file is not None
    text = Path(file[1]).read_text()
    password = (folder / "password").read_text().strip()
    assert not any(
        password in one.read_text() for one in folder.iterdir() if one.stem != "password"
    )
    # And the service starts again by itself, and has the data read-only
    if kind == "systemd":
        lines = text.splitlines()
        assert {"Restart=on-failure", "ProtectSystem=strict", "WantedBy=multi-user.target"} <= {
            *lines
        }
        assert f'ReadWritePaths="{folder}"' in lines
        # And its command starts this site, which still lacks a task: a new start would not help
        write_policy(folder, "[studies]\nproposals = false\n")
        (command,) = (line.removeprefix("ExecStart=") for line in lines if "ExecStart=" in line)
        done = subprocess.run(shlex.split(command), cwd=folder, capture_output=True, text=True)
        assert done.returncode == 2
        assert "does not name a task" in done.stderr
        assert "RestartPreventExitStatus=2" in lines
        return
    assert SiteFolder.read(folder).data == "/data"
    if kind == "compose":
        site = yaml.safe_load(text)["services"]["site"]
        assert site["restart"] == "unless-stopped"
        assert site["volumes"][1]["read_only"]
        assert site["volumes"][0] == f".:{Path(site['environment']['HF_HOME']).parent}"
    else:
        made = yaml.safe_load((folder / "service.yaml").read_text())["spec"]["template"]["spec"]
        mounts = {one["name"]: one for one in made["containers"][0]["volumeMounts"]}
        assert mounts["data"] == {"name": "data", "mountPath": "/data", "readOnly": True}
        assert "password" in yaml.safe_load(text)["secretGenerator"][0]["files"]


def test_paths_of_a_site_count_from_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given settings with relative paths, and another current folder
    (folder := tmp_path / "site").mkdir()
    (elsewhere := tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(elsewhere)
    lines = ("name = 'a'", "broker = 'amqp://b'", "task = 'mine.py:Mine'", "data = 'rows'")
    (folder / "site.toml").write_text("\n".join(lines))
    # Then they are in the site's folder
    site = SiteFolder.read(folder).placed()
    assert (site.task, site.data) == (f"{folder / 'mine.py'}:Mine", str(folder / "rows"))
    # And what exists only in the current folder works, as in earlier releases
    (elsewhere / "rows").mkdir()
    assert SiteFolder.read(folder).placed().data == "rows"
    # And if both exist, neither is guessed
    (folder / "rows").mkdir()
    with pytest.raises(UserError, match="Write the whole path"):
        SiteFolder.read(folder).placed()


@pytest.mark.parametrize("text", ["{}", "[]", "no", '{"kind": "fluffle-invitation"}'])
def test_what_is_no_invitation_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "file").write_text(text)
    with pytest.raises(UserError, match=r"is not (an|a valid) invitation"):
        Invitation.read(tmp_path / "file")


@pytest.mark.parametrize(
    ("line", "says_so"),
    [
        ("taks = 'a.py:A'", "unknown key taks. Allowed: name, broker, federation, task, data"),
        ("folder = 'here'", "unknown key folder"),
        ("", "has no broker. The invitation contains this value"),
        ("broker = 5", "put every value in quotes"),
        ("broker = 'amqp://h'\nfederation = 5", "put every value in quotes"),
    ],
)
def test_a_slip_in_the_settings_of_a_site_is_named(tmp_path: Path, line: str, says_so: str) -> None:
    (tmp_path / "site.toml").write_text(f"name = 'lab-1'\n{line}\n")
    with pytest.raises(UserError, match=says_so):
        SiteFolder.read(tmp_path)


def test_no_variable_is_replaced_in_the_folder_of_a_unit(tmp_path: Path) -> None:
    words = ("site", "invite", "lab", tmp_path / "passwords", "--out", tmp_path / "lab.json")
    says(*words, "--broker", "amqps://broker.example.org/%2F")
    folder = tmp_path / "${HOME} 5%"
    says("site", "init", tmp_path / "lab.json", folder, "--service", "systemd")
    unit = folder / "fluffle-lab.service"
    text = unit.read_text()
    assert f'site join "{tmp_path}/$${{HOME}} 5%%" --stay' in text
    assert f'ReadWritePaths="{tmp_path}/${{HOME}} 5%%"' in text  # systemd replaces none here
    assert f"sudo cp '{unit}' " in text
