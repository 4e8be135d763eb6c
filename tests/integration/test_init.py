"""``fluffle init``: what it writes runs as it stands."""

import ast
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml

from fluffle.commands.init import KINDS
from fluffle.config.experiment_file import load_experiment
from tests.cli import says
from tests.docs import ROOT, example
from tests.integration.endings import refused
from tests.integration.processes import Start, verified, wait_until
from tests.node import Node
from tests.notebooks import execute

PAGE = "docs/own-task.md"


def lines_of_code(path: Path) -> int:
    """Lines without comments, docstrings and blanks."""
    tree = ast.parse(path.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(
            node
        ):
            node.body = node.body[1:] or [ast.Pass()]
    return len([line for line in ast.unparse(tree).splitlines() if line.strip()])


@pytest.mark.slow
@pytest.mark.tensorflow
def test_what_it_writes_runs_without_a_change(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a person who has asked for a starting point
    monkeypatch.chdir(tmp_path)
    init, run = (shlex.split(line)[1:] for line in example(PAGE, "fluffle init").splitlines())
    folder = Path("first")
    begun = start(*init)
    assert begun.wait() == 0, begun.output
    assert begun.output.splitlines() == [
        *(str(folder / name) for name in ("my_task.py", "experiment.toml", "README.md")),
        f"next: {shlex.quote(sys.executable)} -m fluffle run {folder / 'experiment.toml'}",
    ]
    # When they do what it says
    done = start(*run, "--out", "out", "--json")
    # Then it has learned
    assert done.wait() == 0, done.output
    summary = done.summary()
    assert (summary["versions"], summary["failures"]) == (15, 0)
    assert summary["accuracy"] > 0.85
    verified(start, Path("out"))


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_a_strategy_runs_is_replayed_and_compared_as_its_readme_says(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a person with a formula
    assert start("init", tmp_path / "first", "--kind", "strategy").wait() == 0
    monkeypatch.chdir(tmp_path / "first")
    # When they type what the README says, on a shorter run
    for line in commands(Path("README.md")):
        shorter = ("--set", "experiment.versions=4") if line[0] in ("run", "sweep") else ()
        line = ["2" if word == "5" else word for word in line]  # seeds
        done = start(*line, *shorter)
        assert done.wait() == 0, done.output
    # Then their strategy has a row beside others
    assert "my_strategy.py:MyStrategy" in Path("runs/compared/table.csv").read_text()


@pytest.mark.nightly
@pytest.mark.rabbitmq
@pytest.mark.tensorflow
@pytest.mark.timeout(600)
def test_sites_run_as_their_readme_says(
    start: Start, server: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a person who has a RabbitMQ, and a terminal for each process
    assert start("init", tmp_path / "first", "--kind", "site").wait() == 0
    monkeypatch.chdir(tmp_path / "first")
    subprocess.run([sys.executable, "make_data.py"], check=True)
    monkeypatch.setenv("FLUFFLE_BROKER", server.url)
    who, _, host = urlsplit(server.url).netloc.rpartition("@")
    monkeypatch.setenv("FLUFFLE_API", server.management_url.replace("://", f"://{who}@"))
    # When they type what the README says, and approve by a command instead of the page
    services = []
    for line in commands(Path("README.md")):
        words = [word.replace("localhost", host) for word in line if word != "&"]
        if words[1] == "page":
            site = words[2]
            wait_until(lambda site=site: "waiting" in says("site", "studies", site), *services)
            mapping = ["--mapping", "south.toml"] if site == "south" else []
            study = says("site", "studies", site)[:12]
            says("site", "approve", site, study, "--data", f"{site}.csv", *mapping)
        elif line[-1] == "&":
            services.append(start(*words))
        elif words[0] == "aggregator":
            for one in [start(*words), *services]:
                assert one.wait() == 0, one.output
        else:
            report = says(*words)
    # Then the run has come to its end, and has learned
    assert "of 20 trainings" in report  # without rounds, the number depends on the site's speed
    assert json.loads(says("status", "runs/sites", "--json"))["run"]["metrics"]["accuracy"] > 0.7


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_a_notebook_runs_from_its_first_cell_to_its_last(start: Start, tmp_path: Path) -> None:
    pytest.importorskip("pandas")
    assert start("init", tmp_path / "first", "--kind", "notebook").wait() == 0
    shown = execute(tmp_path / "first" / "first.ipynb", tmp_path)
    assert "finished, version 15 of 15" in shown


def test_a_kind_that_there_is_not_is_refused_with_those_that_there_are(start: Start) -> None:
    assert refused(start("init", "x", "--kind", "java")).endswith(", ".join(KINDS))


def commands(readme: Path) -> list[list[str]]:
    """The lines of a README that call Fluffle, taken apart: of its blocks before any choice."""
    text = readme.read_text().split("## Write your own formula")[0].split("## With real sites")[0]
    lines = [line for line in text.splitlines() if line.startswith("fluffle ")]
    return [shlex.split(line)[1:] for line in lines if not line.startswith("fluffle report")]


@pytest.mark.slow
def test_the_machines_get_a_user_each_and_keep_their_secrets(tmp_path: Path) -> None:
    project = tmp_path / "shops"
    says("init", project, "--kind", "machines")
    assert f"CLONE='{ROOT}'" in (project / ".env").read_text()
    services = yaml.safe_load((project / "compose.yaml").read_text())["services"]
    residents = load_experiment(project / "experiment.toml").residents
    assert [name for name, one in services.items() if "profiles" in one] == [*residents]

    def made(centre: str) -> list[tuple[str, str]]:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        settings = os.environ | {"CENTRE": centre, "PATH": path}
        subprocess.run([sys.executable, "make_users.py"], cwd=project, env=settings, check=True)
        folders = [project / "machines" / name for name in residents]
        return [((f / "password").read_text(), (f / "broker.pem").read_text()) for f in folders]

    first = made("localhost")
    assert len({password for password, _ in first}) == 3
    assert made("localhost") == first
    for before, after in zip(first, made("192.0.2.1"), strict=True):
        assert (before[0] == after[0], before[1] == after[1]) == (True, False)


def test_its_task_is_under_forty_lines(start: Start, tmp_path: Path) -> None:
    assert start("init", tmp_path / "first").wait() == 0
    assert lines_of_code(tmp_path / "first" / "my_task.py") < 40


def test_it_overwrites_nothing(start: Start, tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "my_task.py").write_text("precious\n")
    assert "mine is not empty. Choose a new or empty folder" in refused(
        start("init", tmp_path / "mine")
    )
    assert [path.read_text() for path in (tmp_path / "mine").iterdir()] == ["precious\n"]
    assert "Cannot write to" in refused(start("init", tmp_path / "mine" / "my_task.py"))
