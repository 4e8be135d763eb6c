"""What is installed is one name, ``fluffle``, however it is built."""

import json
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.docs import ROOT
from tests.packaging.conftest import Environment, pip, run
from tests.packaging.layout import PACKAGES
from tests.toy import write_toy

pytestmark = pytest.mark.slow

#: Files that are no Python, which the code reads or type checkers look for.
DATA = (
    "fluffle/broker/admin/rabbitmq.conf",
    "fluffle/monitor/live/charts.js",
    "fluffle/monitor/live/page.css",
    "fluffle/monitor/live/page.html",
    "fluffle/monitor/live/page.js",
    "fluffle/py.typed",
    "fluffle/report/page.html.j2",
    "fluffle/experiments/mnist.toml",
    "fluffle/site/setup/templates/site.service",
    "fluffle/start/keras/README.md",
    "fluffle/start/keras/experiment.toml",
    "fluffle/start/notebook/first.ipynb",
)
#: Which of the packages' names can be imported, and where fluffle is.
LOOK = f"""
import importlib.util, fluffle.schemas, fluffle.worker.tasks.task
print([name for name in {PACKAGES} if importlib.util.find_spec(name)], fluffle.__file__)
"""


def modules() -> set[str]:
    """Every Python file of the tree that belongs to ``fluffle``, by its place in the package."""
    packages = [("fluffle/" + package, ROOT / package) for package in PACKAGES]
    return {
        f"{name}/{path.relative_to(folder).as_posix()}"
        for name, folder in [*packages, ("fluffle", ROOT / "src" / "fluffle")]
        for path in folder.rglob("*.py")
    }


def test_a_wheel_holds_fluffle_with_every_module_and_nothing_else(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    assert {name.partition("/")[0].partition("-")[0] for name in names} == {"fluffle"}
    assert {name for name in names if name.endswith(".py")} == modules()
    assert set(DATA) <= names
    assert any(name.endswith(".dist-info/licenses/LICENSE") for name in names)


def git(*words: str | Path, cwd: Path) -> None:
    run("git", "-c", "user.name=test", "-c", "user.email=test@example.org", *words, cwd=cwd)


@pytest.fixture(scope="module")
def repository(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tree as one commit, so that the tests also see changes that are not committed."""
    folder = tmp_path_factory.mktemp("repository") / "tree"
    shutil.copytree(source, folder, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / ".gitignore", folder)
    git("init", cwd=folder)
    git("add", "--all", cwd=folder)
    git("commit", "--no-gpg-sign", "--message", "The tree", cwd=folder)
    return folder


def from_zip(repository: Path, tree: Path) -> None:
    archive = tree.with_suffix(".zip")
    git("archive", "--format=zip", "--output", archive, "HEAD", cwd=repository)
    zipfile.ZipFile(archive).extractall(tree)


def clone_without_links(repository: Path, tree: Path) -> None:
    git("clone", "--config", "core.symlinks=false", repository, tree, cwd=repository)


@pytest.mark.nightly
@pytest.mark.parametrize("get_tree", [from_zip, clone_without_links])
def test_a_tree_without_links_builds_the_whole_wheel(
    get_tree: Callable[[Path, Path], None], repository: Path, wheel: Path, tmp_path: Path
) -> None:
    # Given a tree that has text files in place of its links
    tree = tmp_path / "tree"
    get_tree(repository, tree)
    assert (tree / "src" / "fluffle" / "worker").is_file()
    # When a wheel is built from it
    pip("wheel", "--wheel-dir", tmp_path, ".", cwd=tree)
    (built,) = tmp_path.glob("*.whl")
    shutil.rmtree(tree)
    # Then it has the files of any other wheel
    assert sorted(zipfile.ZipFile(built).namelist()) == sorted(zipfile.ZipFile(wheel).namelist())
    # And, installed elsewhere, it trains a model
    environment = Environment(tmp_path / "environment")
    environment.install(built)
    file = write_toy(tmp_path / "toy")
    command = ("-m", "fluffle", "run", file, "--clock", "virtual", "--out", "run", "--json")
    summary = json.loads(run(environment.python, *command, cwd=tmp_path))
    assert summary["metrics"]["accuracy"] > 0.8


def test_an_editable_install_of_a_tree_without_links_has_the_rooms(
    repository: Path, tmp_path: Path
) -> None:
    tree = tmp_path / "tree"
    from_zip(repository, tree)
    environment = Environment(tmp_path / "environment")
    pip("install", "--target", environment.packages, "--editable", tree, cwd=tmp_path)
    assert run(environment.python, "-c", LOOK, cwd=tmp_path).startswith(f"[] {tree}")


def test_an_installed_wheel_brings_only_fluffle(installed: Environment, tmp_path: Path) -> None:
    found = run(installed.python, "-c", LOOK, cwd=tmp_path)
    assert found.strip() == f"[] {installed.packages / 'fluffle' / '__init__.py'}"
    assert run(installed.python, "-m", "fluffle", "--help", cwd=tmp_path)


@pytest.mark.nightly
def test_an_sdist_holds_the_modules_once_and_installs_like_the_wheel(
    sdist: Path, wheel: Path, tmp_path: Path
) -> None:
    with tarfile.open(sdist) as packed:
        names = {name.partition("/")[2] for name in packed.getnames()}
        assert not any(one.issym() for one in packed.getmembers())
    assert len([name for name in names if name.endswith(".py")]) == len(modules() | {"hatch_build"})

    # When it is built and installed where the tree is not
    environment = Environment(tmp_path / "environment")
    environment.install(sdist)
    # Then the same files are there
    packed = {n for n in zipfile.ZipFile(wheel).namelist() if n.startswith("fluffle/")}
    there = {
        path.relative_to(environment.packages).as_posix()
        for path in (environment.packages / "fluffle").rglob("*")
        if path.is_file() and path.suffix != ".pyc"
    }
    assert there == packed
    found = run(environment.python, "-c", LOOK, cwd=tmp_path)
    assert found.startswith("[] ")


def test_an_editable_install_sees_a_new_file_at_once_and_brings_only_fluffle(
    source: Path, tmp_path: Path
) -> None:
    # Given an editable install
    environment = Environment(tmp_path / "environment")
    pip("install", "--target", environment.packages, "--editable", source, cwd=tmp_path)
    assert run(environment.python, "-c", LOOK, cwd=tmp_path).startswith(f"[] {source}")
    # And a script beside a clone that is called fluffle finds the package, not the clone
    (tmp_path / "above").mkdir()
    (tmp_path / "above" / "fluffle").symlink_to(source)
    (tmp_path / "above" / "script.py").write_text("import fluffle; print(fluffle.run.__name__)")
    assert run(environment.python, tmp_path / "above" / "script.py", cwd=tmp_path) == "run\n"
    # When a file appears in a package at the top
    new = source / "broker" / "just_written.py"
    new.write_text("HERE = 1\n")
    try:
        # Then it is there, under the one name
        code = "from fluffle.broker.just_written import HERE; print(HERE)"
        assert run(environment.python, "-c", code, cwd=tmp_path) == "1\n"
    finally:
        new.unlink()


@pytest.mark.nightly
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_beside_another_distribution_with_the_rooms_names_neither_is_overwritten(
    wheel: Path, tmp_path: Path, order: tuple[int, int]
) -> None:
    # Given somebody else's distribution, whose packages have the names of our packages
    other = tmp_path / "other"
    for package in PACKAGES:
        (other / package).mkdir(parents=True)
        (other / package / "__init__.py").write_text(f"THEIRS = {package!r}\n")
    (other / "pyproject.toml").write_text(
        '[build-system]\nrequires = ["hatchling"]\nbuild-backend = "hatchling.build"\n'
        '[project]\nname = "other"\nversion = "1"\n'
        f"[tool.hatch.build]\npackages = {[*PACKAGES]}\n"
    )
    pip("wheel", "--wheel-dir", tmp_path, ".", cwd=other)
    (theirs,) = tmp_path.glob("other-*.whl")
    # When both are installed, in either order
    environment = Environment(tmp_path / "environment")
    for which in order:
        environment.install((wheel, theirs)[which])
    # Then every file of both is as it was packed
    for distribution in (wheel, theirs):
        packed = zipfile.ZipFile(distribution)
        for name in packed.namelist():
            if not name.endswith("RECORD"):
                assert (environment.packages / name).read_bytes() == packed.read(name), name
    code = "import schemas, fluffle.schemas; print(schemas.THEIRS, fluffle.schemas.Tensors)"
    assert run(environment.python, "-c", code, cwd=tmp_path).startswith("schemas ")


@pytest.mark.parametrize(
    "line", ["import broker", "from schemas.codec import decode", "from worker import tasks"]
)
def test_a_room_that_is_imported_by_its_name_at_the_top_is_refused_by_the_linter(line: str) -> None:
    ruff = [sys.executable, "-m", "ruff", "check", "--stdin-filename", "fluffle/new.py", "-"]
    checked = subprocess.run(ruff, input=f"{line}\n", cwd=ROOT, capture_output=True, text=True)
    assert checked.returncode == 1
    assert "TID251" in checked.stdout
