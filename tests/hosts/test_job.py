"""What hosts get, and which options --hosts refuses. No host is contacted."""

import ast
import json
import sys
import zlib
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import numpy as np
import pytest
import trustme
from typer.testing import CliRunner

from fluffle.aggregator.run_context import RunContext
from fluffle.base.errors import UserError
from fluffle.commands.app import app
from fluffle.config.lookup import load_source
from fluffle.hosts import agent, copied_files
from fluffle.hosts.agent.connection import COMPRESSED, PART_BYTES, PLAIN
from fluffle.hosts.file_parts import FileParts
from fluffle.hosts.hosts_file import HostsFile
from fluffle.hosts.job import job_for
from fluffle.hosts.packages import Packages, packages_for
from fluffle.hosts.preflight import HostRequirements
from fluffle.hosts.tunnel import Tunnel
from fluffle.monitor.terminal_display import Display
from fluffle.runner.on_hosts import connect_hosts
from fluffle.runner.placement import Placement
from fluffle.schemas import Plan
from fluffle.schemas.metadata.provenance import DataDescription

NOWHERE = "amqp://worker:carrot@127.0.0.1:1"


def write(folder: Path, *names: str, text: str = "") -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def test_the_agent_needs_only_an_old_python() -> None:
    for file in Path(agent.__file__).parent.glob("*.py"):
        program = ast.parse(file.read_bytes(), feature_version=(3, 6))
        imported = {n.module for n in ast.walk(program) if isinstance(n, ast.ImportFrom)}
        imported |= {n.names[0].name for n in ast.walk(program) if isinstance(n, ast.Import)}
        outside = {name.partition(".")[0] for name in imported if agent.__name__ not in name}
        assert outside <= sys.stdlib_module_names - {"__future__", "dataclasses"}


def test_a_project_travels_without_runs_environments_and_secrets(tmp_path: Path) -> None:
    project = tmp_path / "project"
    write(project, "task.py", "data/数据.csv", "data/runs/1.csv", ".env", ".git/HEAD", "runs/a.txt")
    write(project, "old/ledger.sqlite", "env/pyvenv.cfg", "__pycache__/task.pyc", "out/a", "secret")
    write(project, "gpu.pem", text="-----BEGIN OPENSSH PRIVATE KEY-----\n")
    write(tmp_path, "outside/scan.npy")
    (project / "scans").symlink_to(tmp_path / "outside")
    (project / "data" / "up").symlink_to(tmp_path)
    (project / "broken").symlink_to("nothing")
    tree = copied_files.project_tree(project, without=[project / "out", project / "secret"])
    names = {file.name for file in tree.files}
    assert names == {"task.py", "data/数据.csv", "data/runs/1.csv", "scans/scan.npy"}
    assert copied_files.name_in(tree, project, tmp_path / "outside") == "scans"
    assert copied_files.name_in(tree, project, tmp_path) is None


def test_the_user_can_leave_files_out(tmp_path: Path) -> None:
    kept = {"task.py", "raw", "data/clean/a.csv", "more/data/old/a.csv", "lib/build/notes.txt"}
    write(tmp_path, *kept, "big.pt", "data/b.pt", "data/raw/a.csv", "data/old/a.csv", "top.bin")
    write(tmp_path, "mylib/build/bdist.linux/a", "mylib/build/lib/stale.py")
    (tmp_path / ".fluffleignore").write_bytes(b"*.pt  # models\r\nraw/\r\n\r\ndata/old\n./top.bin")
    assert {file.name for file in copied_files.project_tree(tmp_path).files} == kept
    write(tmp_path, ".fluffleignore", text="*.pt\n!best.pt")
    with pytest.raises(UserError, match=r"'!best\.pt' has !"):
        copied_files.project_tree(tmp_path)


def test_a_part_is_compressed_once_and_a_copy_continues(tmp_path: Path) -> None:
    noise = np.random.default_rng(0).bytes(PART_BYTES + 5)
    content = b"carrots " * (PART_BYTES // 4) + noise
    (tmp_path / "data.bin").write_bytes(content)
    (file,) = copied_files.project_tree(tmp_path).files
    parts = FileParts()

    def arrives(offset: int) -> bytes:
        frames = [frame for frame, _ in parts.of(file, offset)]
        return b"".join(zlib.decompress(f[1:]) if f[:1] == COMPRESSED else f[1:] for f in frames)

    assert [frame[:1] for frame, _ in parts.of(file)] == [COMPRESSED] * 2 + [PLAIN] * 2
    assert arrives(PART_BYTES) == content[PART_BYTES:]
    # The compressed parts now come from the store, and not from the file.
    (tmp_path / "data.bin").write_bytes(bytes(2 * PART_BYTES) + noise)
    assert arrives(0) == content


def test_a_home_folder_is_no_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(UserError, match="a folder of its own"):
        copied_files.project_tree(tmp_path)


def packages(folder: Path, requirements: str) -> Packages:
    write(folder, "requirements.txt", text=requirements)
    experiment, _ = load_source(Path("seed"), [], {})
    return packages_for(Plan.of(experiment, "delta"), folder, copied_files.project_tree(folder))


def test_a_host_with_a_gpu_gets_cuda_and_both_get_the_centres_versions(tmp_path: Path) -> None:
    found = packages(tmp_path, "pytest\nfluffle[secure]\n")
    assert "and-cuda" in str(found.gpu)
    assert "and-cuda" not in str(found.cpu)
    assert "tensorflow-cpu" not in str(found.gpu)
    assert "cryptography" in str(found.cpu)
    assert "fluffle" not in str([found.cpu, found.gpu, found.versions])
    assert {f"{name}=={version(name)}" for name in ("numpy", "pytest")} <= {*found.versions}
    assert found != packages(tmp_path, "pytest\nfluffle[secure]\nrich\n")


@pytest.mark.parametrize(
    "line",
    ["./mylib", "mylib/", "-e ./mylib[plots]", "-e.", "goals @ file:mylib", "-r lists/more.txt"],
)
def test_an_edit_of_a_listed_package_is_a_change(
    tmp_path: Path, line: str, said: list[str]
) -> None:
    write(tmp_path, "lists/more.txt", text="./mylib")
    write(tmp_path, "mylib/src/goals.py", "task.py")
    before = packages(tmp_path, line)
    assert before.is_editable == line.startswith("-e")
    assert ("task.py" in before.requirements) == (line == "-e.")
    write(tmp_path, "mylib/src/goals.py", text="GOAL = 1")
    assert packages(tmp_path, line) != before
    assert not said


def test_hosts_get_the_settings_for_gpus_and_the_log_names_what_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("TF_DETERMINISTIC_OPS", "HF_TOKEN", "MY_GOAL", "UNUSED_KEY"):
        monkeypatch.setenv(name, "carrot")
    write(tmp_path, "task.py", text="os.getenv('MY_GOAL'), os.environ['HF_TOKEN'], 'HOME'")
    write(tmp_path, "hosts.txt", text="export HF_TOKEN\ngpu")
    write(tmp_path, ".env", ".gitignore", ".git/HEAD", "old/ledger.sqlite")
    write(tmp_path, "north", text="c0" * 24)
    monkeypatch.chdir(tmp_path)
    hosts = HostsFile(tmp_path / "hosts.txt")
    plan = Plan.of(load_source(Path("seed"), [], {})[0], "delta")
    expected = HostRequirements(plan=plan, description=DataDescription())
    with caplog.at_level("INFO", "fluffle"):
        job = job_for(expected, Tunnel(NOWHERE), [], tmp_path, hosts)
    sent = json.loads(job.message(hosts.destinations[0], "worker", 1))
    assert sent["variables"] == {"HF_TOKEN": "carrot"}
    assert sent["for_workers"]["TF_DETERMINISTIC_OPS"] == "carrot"
    assert "UNUSED_KEY" not in str(sent)
    assert "add the line export NAME" in caplog.text
    assert "your code mentions them: MY_GOAL." in caplog.text
    assert "hosts lack .env." in caplog.text
    assert "hold passwords, keys or updates, and stay here: north, old/." in caplog.text
    assert "carrot" not in caplog.text


def test_a_project_may_bring_its_framework_but_no_other_fluffle(tmp_path: Path) -> None:
    found = packages(tmp_path, "tensorflow\n")
    assert "tensorflow" not in str([found.cpu, found.gpu])
    with pytest.raises(UserError, match="hosts get this Fluffle"):
        packages(tmp_path, "fluffle==0.1.0\n")


@pytest.mark.parametrize(
    "tables",
    [
        """training = {optimizer = "sgd"}
        aggregation = {strategy = "feddyn"}
        update = [{kind = "clip", norm = 1.0}, {kind = "noise", std = 0.1}]""",
        """training = {optimizer_state = "keep"}
        aggregation = {strategy = "fedbuff", quorum = 3}
        admission = {norm_factor = 0, max_examples = 1000}
        secure_aggregation = {min_clients = 3}""",
    ],
    ids=["noise and the state of a strategy", "masks with the run's own helper"],
)
def test_states_that_must_stay_at_the_workers_are_refused(tmp_path: Path, tables: str) -> None:
    write(tmp_path, "protected.toml", text=tables)
    experiment, _ = load_source(tmp_path / "protected.toml", [], {})
    run = RunContext(experiment, tmp_path / "run")
    with pytest.raises(UserError, match="cannot travel between hosts"), ExitStack() as stack:
        connect_hosts(run, Placement("local"), Display("protected", quiet=True), stack)


def test_a_tunnel_keeps_the_login_and_the_name_in_the_certificate(tmp_path: Path) -> None:
    write(tmp_path, "password", text="car/rot\n")
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    files = f"password_file={tmp_path}/password&cacertfile={tmp_path}/ca.pem"
    tunnel = Tunnel(f"amqps://worker@broker.example/lab?{files}")
    assert (tunnel.address, tunnel.authority) == (("broker.example", 5671), tmp_path / "ca.pem")
    there = urlsplit(tunnel.url_at(4000))
    assert there[:3] == ("amqps", "worker:car%2Frot@127.0.0.1:4000", "/lab")
    assert parse_qs(there.query) == {"server_name_indication": ["broker.example"]}


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("run seed --clock virtual", "remove --clock virtual"),
        ("run seed --cluster tcp://127.0.0.1:1", "--cluster"),
        ("run seed --workers 2", "Remove --workers"),
        ("run seed --one-turn 0", "remove --hosts"),
        ("run seed --broker embedded", "Remove --broker"),
        (f"run seed --broker {NOWHERE}", "fluffle worker --hosts"),
        ("run seed --set participation.identity=broker", "is for sites"),
        ("sweep seed --clock real", "Remove --clock real"),
        ("sweep seed --cluster tcp://127.0.0.1:1", "Remove --cluster"),
        ("sweep seed --slots 2", "Use --jobs"),
        (f"worker --broker {NOWHERE} --client-id north", "--client-id has no effect"),
        (f"worker --broker {NOWHERE} --state states", "--state has no effect"),
        (f"worker --broker {NOWHERE} --federation a,b", "one --federation"),
        (f"worker --broker {NOWHERE},127.0.0.1:2", "Name only one"),
    ],
)
def test_what_would_have_no_effect_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str, remedy: str
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path, "hosts.txt", text="127.0.0.1:1\n")
    error = CliRunner().invoke(app, [*words.split(), "--hosts", "hosts.txt"]).exception
    assert isinstance(error, UserError)
    assert remedy in str(error)
    assert not (tmp_path / "runs").exists()
