"""``install.sh``, repeated in the same folder, with tiny wheels and no package index."""

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

pytestmark = pytest.mark.slow


def copy_release(dist: Path, version: str) -> None:
    wheel = dist / f"fluffle-{version}-py3-none-any.whl"
    about = {
        "METADATA": f"Metadata-Version: 2.1\nName: fluffle\nVersion: {version}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "[console_scripts]\nfluffle = stub:main\n",
        "RECORD": "",
    }
    with ZipFile(wheel, "w") as archive:
        archive.writestr("stub.py", f"import sys\ndef main(): print({version}, sys.base_prefix)")
        for name, text in about.items():
            archive.writestr(f"fluffle-{version}.dist-info/{name}", text)
    sha256 = hashlib.sha256(wheel.read_bytes()).hexdigest()
    (dist / "SHA256SUMS").write_text(f"{sha256}  {wheel.name}\n")


def install(dist: Path, python: object, packages: str = "", code: int = 0) -> str:
    """Returns the version and the Python of the command that is installed afterwards."""
    (dist / "cpu.txt").write_text(packages)
    environment = {**os.environ, "PYTHON": str(python)}
    assert subprocess.run(["sh", dist / "install.sh"], env=environment).returncode == code
    return subprocess.check_output([dist / "fluffle"], text=True).strip()


@pytest.fixture
def dist(tmp_path: Path) -> Path:
    dist = tmp_path / "the dist"
    (dist / "wheels").mkdir(parents=True)
    shutil.copy(Path(__file__).parents[2] / "deploy/install.sh", dist)
    copy_release(dist, "1")
    install(dist, sys.executable)
    return dist


@pytest.mark.nightly
def test_a_release_that_is_copied_over_another_keeps_the_environment(dist: Path) -> None:
    (dist / ".venv/added").touch()
    copy_release(dist, "2")
    assert install(dist, "") == install(dist, sys.executable) == f"2 {sys.base_prefix}"
    assert (dist / ".venv/added").exists()


@pytest.mark.nightly
def test_another_python_replaces_the_old_one_unless_that_fails(dist: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    (other / "bin").mkdir(parents=True)
    for name in {"lib", sys.platlibdir}:
        (other / name).symlink_to(Path(sys.base_prefix, name))
    python = shutil.copy(sys.executable, other / "bin/python3")
    assert install(dist, python, "missing==1", code=1) == f"1 {sys.base_prefix}"
    assert install(dist, python) == f"1 {other}"
    assert (dist / ".venv/bin/python").samefile(python)
