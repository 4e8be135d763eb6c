"""Every example of README and docs/ is one that works: checked here, and run where it says below.

TOML is a valid part of an experiment, Python compiles, and every line for the shell is taken apart:
its commands, options, settings, files, services, targets and extras exist. ``RUN`` names the test
that runs a block as it stands; ``NOT_RUN`` says of every other who does the like.
"""

import re
import shlex
import shutil
import tomllib
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

import fluffle as fl
from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import Experiment
from tests.docs import ROOT, blocks, pages, reference

EXAMPLES = [(page, *block) for page in pages() for block in blocks(page)]
#: Without the tutorial, whose tests type its commands in their order (tests/tutorial.py).
SHELL = [
    (page, code)
    for page, language, code in EXAMPLES
    if language == "sh" and "tutorial/" not in page
]

INIT, PAGES = "tests/integration/test_init.py", "tests/integration/test_pages.py"
SECURITY = "tests/integration/test_security_doc.py"
#: A page, what one of its blocks begins with, and the test that runs it.
RUN = {
    ("docs/data.md", "fluffle data list"): PAGES,
    ("docs/extending.md", "fluffle run"): "tests/integration/test_extending_page.py",
    ("docs/own-method.md", "fluffle run"): "tests/methods/page.py",
    ("docs/own-task.md", "fluffle init first"): INIT,
    ("docs/rabbitmq.md", "fluffle aggregator experiments/mnist.toml"): PAGES,
    ("docs/rabbitmq.md", "fluffle run"): PAGES,
    ("docs/results.md", "fluffle export runs/first  "): PAGES,
    ("docs/results.md", "fluffle export runs/first --format csv"): PAGES,
    ("docs/results.md", "fluffle verify"): PAGES,
    ("docs/security.md", ""): SECURITY,  # in their order
    ("docs/reference/broker.md", "rabbitmqctl clear_password"): SECURITY,
    ("docs/simulate.md", "fluffle run experiments/stragglers.toml"): PAGES,  # both
    ("docs/organiser.md", "export"): "tests/integration/test_studies_page.py",
    ("docs/troubleshooting.md", "fluffle doctor"): PAGES,
}
COMPOSE = "needs a Docker engine: tests/compose does the like"
CERTIFICATE = "tests/integration/test_site_certificate.py"
#: Why a block is not run as it stands.
NOT_RUN = {
    ("README.md", "docker compose"): COMPOSE,
    ("README.md", "make run"): "every run of the tests begins with `make test`",
    ("docs/results.md", "fluffle baselines"): "tests/runner/test_baselines.py",
    ("docs/clusters.md", "fluffle run"): "tests/simulation/test_resuming.py, on a quicker task",
    (
        "docs/clusters.md",
        "",
    ): "needs GPUs or machines; tests/sweeps/test_backends.py does the like",
    ("docs/hosts.md", "fluffle run"): "needs machines; tests/hosts does the like",
    ("docs/hosts.md", "export"): "needs a Docker engine; tests/hosts joins another broker's run",
    ("docs/kubernetes.md", "fluffle broker definitions"): "needs a cluster",
    ("docs/kubernetes.md", "kubectl"): "needs a cluster; tests/deploy builds the manifests",
    ("docs/monitoring.md", "docker compose"): COMPOSE,
    ("docs/monitoring.md", "fluffle export"): "tests/integration/test_initial.py",
    ("docs/monitoring.md", "fluffle watch"): "tests/integration/test_watch.py, in a browser",
    ("docs/monitoring.md", "pip install"): "tests/integration/test_traces.py, with a collector",
    ("docs/monitoring.md", "ssh"): "needs another machine",
    ("docs/reference/failures.md", "fluffle aggregator"): "tests/chaos/processes/test_hosts.py",
    ("docs/operations.md", "fluffle backup"): "tests/results/test_backup.py",
    ("docs/operations.md", "fluffle export"): "tests/integration/test_initial.py",
    ("docs/operations.md", "fluffle rollback"): "tests/aggregator/ledger/test_rollback.py",
    ("docs/own-task.md", "fluffle run experiment.toml --one-turn"): "tests/api/test_debugging.py",
    ("docs/site-results.md", "fluffle statistics"): "tests/integration/test_site_results.py",
    ("docs/operations.md", "mv runs/first"): "tests/results/test_backup.py",
    ("docs/rabbitmq.md", "docker compose"): COMPOSE,
    ("docs/flower.md", ""): "tests/flower, where Flower is installed",
    ("docs/rabbitmq.md", "PROJECT="): COMPOSE,
    ("docs/kubernetes.md", "make images"): COMPOSE,
    ("docs/operations.md", "fluffle broker users"): "tests/integration/test_fleet.py",
    ("docs/results.md", "fluffle report"): "names a run of another day; " + PAGES,
    ("docs/secure-aggregation.md", "fluffle helper"): "tests/integration/test_secure.py",
    ("docs/organiser.md", "make wheel"): "tests/packaging builds the wheel",
    ("docs/sites.md", "sh dist"): "tests/integration/test_studies_page.py, once installed",
    ("docs/sites.md", "ssh"): "tests/integration/test_site_page.py",
    ("docs/sites.md", "docker compose"): COMPOSE,
    ("docs/sites.md", "fluffle site init"): "tests/integration/test_site_join.py",
    ("docs/approver.md", "fluffle site approve"): "tests/site/test_review.py",
    ("docs/approver.md", "fluffle site errors"): "tests/site/test_withheld_errors.py",
    ("docs/sites.md", "fluffle audit"): "tests/integration/test_site_join.py",
    ("docs/reference/broker.md", "fluffle site authority"): CERTIFICATE,
    ("docs/reference/broker.md", "fluffle site sign"): CERTIFICATE,
    ("docs/organiser.md", "docker compose"): COMPOSE,
    ("docs/troubleshooting.md", "fluffle broker users"): "tests/broker/test_users.py",
    ("docs/protocol.md", "fluffle aggregator"): "tests/integration/test_protocol.py",
    ("docs/join.md", "fluffle aggregator"): "tests/integration/test_join.py",
    ("docs/scans.md", "fluffle init"): "tests/integration/test_scans_extras.py",
    ("docs/papers.md", "fluffle study"): "tests/integration/test_paper.py, with fewer runs",
    ("docs/papers.md", "fluffle sweep"): "tests/sweeps/test_folds.py, with invented patients",
    ("docs/sweeps.md", ""): "tests/sweeps/test_sweep.py, on a task that takes no time",
}
#: Programs of others that examples call.
OTHERS = {
    "cp",
    "curl",
    "dask",
    "helm",
    "jq",
    "kubectl",
    "mv",
    "node",
    "npm",
    "promtool",
    "openssl",
    "rabbitmqctl",
    "sh",
    "sha256sum",
    "ssh",
    "tensorboard",
    "uvx",
    "export",
    "echo",
}
LOOP = {"for", "do", "done"}


def ids(value: object) -> str | None:
    return value.strip().splitlines()[0][:50] if isinstance(value, str) else None


@pytest.mark.parametrize(("page", "code"), SHELL, ids=ids)
def test_every_block_for_the_shell_is_run_or_says_who_does_the_like(page: str, code: str) -> None:
    known = [key for key in (*RUN, *NOT_RUN) if key[0] == page and code.startswith(key[1])]
    assert known, f"no test runs this block of {page}: add one"


def test_who_is_said_to_run_a_block_reads_its_page() -> None:
    for (page, start), test in RUN.items():
        assert any(page == p and code.startswith(start) for p, code in SHELL), (page, start)
        assert Path(page).name in (ROOT / test).read_text(encoding="utf-8"), test
    for page, start in NOT_RUN:
        assert any(page == p and code.startswith(start) for p, code in SHELL), (page, start)


@pytest.mark.parametrize(("page", "code"), [(p, c) for p, lang, c in EXAMPLES if lang == "toml"])
def test_every_toml_is_part_of_a_valid_experiment(page: str, code: str) -> None:
    Experiment.model_validate(tomllib.loads(code))


@pytest.mark.parametrize(("page", "code"), [(p, c) for p, lang, c in EXAMPLES if lang == "python"])
def test_all_python_compiles(page: str, code: str) -> None:
    compile(code, page, "exec")


@pytest.mark.slow
@pytest.mark.parametrize(("page", "code"), SHELL, ids=ids)
def test_every_line_for_the_shell_is_one_that_its_program_takes(
    page: str, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "export FLUFFLE_BROKER=" in code:
        monkeypatch.setenv("FLUFFLE_BROKER", "amqp://worker@host")
    for words in commands(code):
        check(words)


@pytest.mark.parametrize(
    "wrong",
    [
        "fluffle run experiments/nothing.toml",
        "fluffle run experiments/mnist.toml --quorum 5",
        "fluffle run experiments/mnist.toml --set aggregation.quorums=5",
        "fluffle run",
        "fluffle train experiments/mnist.toml",
        "docker compose up --scale workers=10",
        "EXPERIMENT=experiments/nothing.toml docker compose up",
        "docker compose run --rm aggregator verifies runs/first",
        "make nothing",
        "pip install '.[everything]'",
        "pip install 'fluffle[report]'",
        "frobnicate",
    ],
)
def test_an_example_that_cannot_work_is_noticed(wrong: str) -> None:
    with pytest.raises(Exception):  # noqa: B017 of whatever kind
        check(*commands(wrong))


@pytest.mark.slow
@pytest.mark.usefixtures("no_warning")
@pytest.mark.parametrize(
    "file",
    [
        pytest.param("src/fluffle/start/keras/experiment.toml", marks=pytest.mark.tensorflow),
        pytest.param("src/fluffle/start/pytorch/experiment.toml", marks=pytest.mark.extras),
        pytest.param("src/fluffle/start/sklearn/experiment.toml", marks=pytest.mark.extras),
        *(
            pytest.param(
                file, marks=[pytest.mark.extras, pytest.mark.tensorflow, pytest.mark.nightly]
            )
            for file in (
                "src/fluffle/start/strategy/experiment.toml",
                "examples/extensions/mine.toml",
                *sorted(f"examples/methods/{p.name}" for p in ROOT.glob("examples/methods/*.toml")),
            )
        ),
    ],
)
def test_a_project_gets_no_warning(
    file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """Other tests run these as commands, whose lines do not show their level."""
    if request.node.get_closest_marker("extras"):
        pytest.importorskip("torch")
    monkeypatch.chdir(shutil.copytree((ROOT / file).parent, tmp_path / "project"))
    run = fl.run(Path(file).name, versions=15, clock="virtual", slots=1, progress=False)
    assert run.status == "finished"


def commands(code: str) -> Iterator[list[str]]:
    """Words of each command, without comments, redirections and the words of a loop."""
    for line in re.sub(r"\\\n\s*", "", code).splitlines():
        lexer = shlex.shlex(line, posix=True, punctuation_chars="|;&<>")
        lexer.whitespace_split = True
        words: list[str] = []
        for word in [*lexer, ";"]:
            if set(word) <= set("|;&"):
                if words and words[0] not in LOOP:
                    yield words
                words = []
            else:
                words.append(word)


def check(words: list[str]) -> None:
    """That there is what this command asks for."""
    words = words[: words.index(">")] if ">" in words else words
    while re.match(r"[A-Z_]+=", words[0]):
        name, _, value = words.pop(0).partition("=")
        assert name in (ROOT / "compose.yaml").read_text()
        assert name != "EXPERIMENT" or value.startswith("my-") or (ROOT / value).is_file()
    program, rest = words[0], words[1:]
    if program in ("fluffle", "dist/fluffle"):
        check_fluffle(rest)
    elif program == "make":
        assert re.search(rf"^{rest[0]}:", (ROOT / "Makefile").read_text(), re.M)
    elif program == "python" and "fluffle" in rest:  # in a debugger or a profiler
        check_fluffle(rest[rest.index("fluffle") + 1 :])
    elif program == "python":
        assert (ROOT / rest[0]).is_file()
    elif program == "pip" and ".[" not in rest[1]:
        assert "--require-hashes" in rest or "--no-index" in rest  # no name of ours on an index
    elif program == "pip":
        (extra,) = re.findall(r"^\.\[(\w+)\]$", rest[1])
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        assert extra in project["optional-dependencies"]
    elif program == "docker":
        check_docker(rest)
    else:
        assert program in OTHERS, program


def check_fluffle(words: list[str]) -> None:
    """The parser takes it, its experiment is there, and so are the keys that it sets."""
    leaves = dict(reference.leaves())
    for count in (1, 2):
        command = leaves.get(" ".join(["fluffle", *words[:count]]))
        if command is not None:
            break
    assert command is not None, f"there is no fluffle {words[0]}"
    with command.make_context("fluffle", list(words[count:])) as context:
        given = context.params
    file = given.get("file")
    if file and str(file).startswith("experiments/"):
        load_experiment(ROOT / file, given["settings"] or [])


def services() -> set[str]:
    """Those of Compose's files, and that of the file in a site's folder."""
    files = ROOT.glob("compose*.yaml")
    return {"site"}.union(*(yaml.safe_load(file.read_text())["services"] for file in files))


def check_docker(words: list[str]) -> None:
    """Stages and Compose's files exist; what runs in a container is right as well."""
    dockerfile = (ROOT / "Dockerfile").read_text()
    stages = re.findall(r"^FROM .* AS (\w+)$", dockerfile, re.M)
    if words[0] == "compose":
        check_compose(words)
    elif words[0] == "run":
        (image,) = (i for i, word in enumerate(words) if word.startswith("fluffle:"))
        check_fluffle(words[image + 1 :])
    else:
        assert "build" in words[:2]
        for flag, value in pairwise(words):
            assert flag != "--target" or value in stages
            assert flag != "--build-arg" or f"ARG {value.partition('=')[0]}=" in dockerfile


def check_compose(words: list[str]) -> None:
    """Files, services and profiles exist; what runs in a container is right as well."""
    for flag, value in pairwise(words):
        if flag == "-f":
            assert (ROOT / value).is_file()
        elif flag == "--scale":
            assert value.split("=")[0] in services()
        elif flag in ("--exit-code-from", "--follow", "--detach", "kill", "restart"):
            assert value in services()
        elif flag == "--profile":
            assert f"profiles: [{value}]" in (ROOT / "compose.yaml").read_text()
    if "run" in words:
        service = next(i for i, word in enumerate(words) if word in services())
        with pytest.MonkeyPatch.context() as container:
            if words[service] == "organiser":
                container.setenv("FLUFFLE_BROKER", "amqp://aggregator@rabbitmq/%2F")
            check_fluffle(words[service + 1 :])
