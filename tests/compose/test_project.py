"""PROJECT=FOLDER: a PyTorch project of ``fluffle init``, with a package of its own."""

import os
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import fluffle
from fluffle.commands.init import write_start
from tests.compose.stack import ROOT, Stack

pytestmark = [
    pytest.mark.compose,
    pytest.mark.usefixtures("engine"),
    pytest.mark.timeout(1800),
    pytest.mark.nightly,
]

STRATEGY = "my_strategy.py"


def write_wheel(folder: Path) -> None:
    """A package that no index has."""
    about = "ward_tools-1.0.dist-info"
    with zipfile.ZipFile(folder / "ward_tools-1.0-py3-none-any.whl", "w") as wheel:
        for name, text in {
            "ward_tools.py": "",
            f"{about}/METADATA": "Metadata-Version: 2.1\nName: ward-tools\nVersion: 1.0\n",
            f"{about}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            f"{about}/RECORD": "",
        }.items():
            wheel.writestr(zipfile.ZipInfo(name), text)  # without a time, for Docker's cache


@pytest.fixture
def project() -> Iterator[Path]:
    """Its task and its strategy import the package."""
    with TemporaryDirectory(prefix="project-", dir=ROOT) as name:
        folder = Path(name)
        folder.chmod(0o755)
        write_start(folder, "pytorch")
        (folder / STRATEGY).write_text((ROOT / "src/fluffle/start/strategy" / STRATEGY).read_text())
        for file in (folder / "my_task.py", folder / STRATEGY):
            file.write_text(f"{file.read_text()}\nimport ward_tools\n")
        wheels = folder / "wheels"
        wheels.mkdir()
        write_wheel(wheels)
        # The build that this machine's pip takes, which may be the small one for CPUs.
        (torch,) = re.findall(r"^torch==\S+", (ROOT / "requirements/torch.txt").read_text(), re.M)
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
        subprocess.run([*pip, "--dest", wheels, torch], check=True)
        with (folder / "requirements.txt").open("a") as requirements:
            requirements.write(f"{torch}\nward-tools\n")
        (folder / "requirements-aggregator.txt").write_text("ward-tools\n")
        yield folder


def test_a_pytorch_project_is_trained_with_its_package_and_without_tensorflow(project, tmp_path):
    stack = Stack(tmp_path, os.getuid(), os.getgid())
    strategy = {"FLUFFLE_AGGREGATION__STRATEGY": f"{STRATEGY}:MyStrategy"}
    stack.configure(
        PROJECT=project.name, EXPERIMENT="", FLUFFLE_EXPERIMENT__VERSIONS=20, **strategy
    )
    try:
        up = ("up", "--scale", "worker=2", "--exit-code-from", "aggregator")
        stack.compose(*up, timeout_s=1700.0)
        assert frameworks("worker") == frameworks("aggregator") == ["torch"]
    finally:
        stack.remove()
    assert stack.version() == 8
    assert fluffle.load(stack.folder).accuracy > 0.7
    assert (stack.folder / "model.safetensors").is_file()


def frameworks(service: str) -> list[str]:
    """Those in a service's image."""
    looks = "import importlib.util as u; print(*filter(u.find_spec, ['tensorflow', 'torch']))"
    python = ["docker", "run", "--rm", "--entrypoint", "python", f"fluffle-project-{service}:cpu"]
    return subprocess.check_output([*python, "-c", looks], text=True).split()
