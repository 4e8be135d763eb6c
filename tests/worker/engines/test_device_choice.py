"""What a process says about its device, and which GPU it takes.

A small library plays NVIDIA's driver. TensorFlow's build for CPUs cannot use its GPUs.
"""

import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from fluffle.site.training_process.sandbox import why_unavailable
from fluffle.worker.engines import tensorflow_log_filter
from fluffle.worker.engines.gpu_discovery import gpus
from fluffle.worker.engines.process_capacity import capacity_of_gpus
from tests.worker.engines.toy_driver import DRIVER
from tests.worker.engines.two_gpus import driver as driver

AMD_DRIVER = DRIVER.replace("cuDeviceGetCount", "hipGetDeviceCount").replace("int cu", "int hip")
#: Prints the variable of AMD's GPUs, and for how many processes the GPUs have room.
ROOM = """
import os, pathlib, sys
from fluffle.worker.engines.device_choice import take_gpu
from fluffle.worker.engines.process_capacity import capacity_of_gpus
before = capacity_of_gpus()
take_gpu(pathlib.Path(sys.argv[1]))
print(os.environ.get("HIP_VISIBLE_DEVICES"), before, capacity_of_gpus(), flush=True)
sys.stdin.read()
"""
TAKE = """
import os, pathlib, sys
from fluffle.worker.engines.device_choice import take_gpu
take_gpu(pathlib.Path(sys.argv[1]))
print(os.environ.get("CUDA_VISIBLE_DEVICES"), flush=True)
sys.stdin.read()
"""
SAY = """
import logging, os, sys
from fluffle.schemas import UserError
from fluffle.worker.engines.device_choice import say_device
from fluffle.worker.engines.registry import DEFAULT
from fluffle.worker.engines.runtime import configure, import_ahead
logging.basicConfig(stream=sys.stdout, level="INFO", format="%(levelname)s %(message)s")
configure(1)
import_ahead()
say_device(DEFAULT)
os.environ["FLUFFLE_REQUIRE_GPU"] = "1"
try:
    say_device(DEFAULT)
except UserError as error:
    print(error)
"""
#: What Fluffle asks of a build of PyTorch that finds no GPU.
TORCH_WITH_CUDA_13 = """
from types import SimpleNamespace as Module
__version__ = "2.13.0"
version = Module(cuda="13.0", hip=None)
cuda = Module(is_available=bool, get_arch_list=list)
backends = Module(mps=cuda)
def device(kind):
    return Module(type=kind)
"""
USE_TORCH = """
import logging
logging.basicConfig(format="%(message)s")
from fluffle.worker.engines.device_choice import use_device
from fluffle.worker.engines.registry import TORCH
use_device(TORCH)
"""

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="CUDA needs Linux"),
    pytest.mark.slow,
]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def take(
    stack: ExitStack, folder: Path, environment: dict[str, str], script: str = TAKE
) -> tuple[str, ExitStack]:
    """Start a process that takes a GPU. Returns the GPU, and what ends the process."""
    own = stack.enter_context(ExitStack())
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    command = [sys.executable, "-c", script, folder]
    process = own.enter_context(subprocess.Popen(command, env=environment, text=True, **pipes))
    return process.stdout.readline().strip(), own


@pytest.mark.nightly
def test_processes_spread_over_the_gpus_and_a_new_one_replaces_one_that_ended(
    driver: dict[str, str], stack: ExitStack, tmp_path: Path
) -> None:
    taken = [take(stack, tmp_path, driver) for _ in range(3)]
    assert [gpu for gpu, _ in taken] == ["0", "1", "0"]
    taken[0][1].close()
    assert take(stack, tmp_path, driver)[0] == "0"


@pytest.mark.nightly
def test_only_gpus_that_the_user_has_made_visible_are_taken(
    driver: dict[str, str], stack: ExitStack, tmp_path: Path
) -> None:
    chosen = driver | {"CUDA_VISIBLE_DEVICES": "5,GPU-8f"}
    assert [take(stack, tmp_path, chosen)[0] for _ in range(2)] == ["5", "GPU-8f"]
    assert take(stack, tmp_path, driver | {"DRIVER_GPUS": "1"})[0] == "None"


def test_a_process_that_has_taken_a_gpu_counts_only_this_gpu(
    driver: dict[str, str], stack: ExitStack, tmp_path: Path
) -> None:
    assert take(stack, tmp_path, driver | {"DRIVER_GPUS": "4"}, ROOM)[0] == "None 8 2"


def test_processes_spread_over_the_gpus_of_amd(
    driver: dict[str, str], stack: ExitStack, tmp_path: Path
) -> None:
    """As in PyTorch's build for AMD, a library of the package is linked to the driver."""
    folder = tmp_path / "torch" / "lib"
    folder.mkdir(parents=True)
    (folder.parent / "__init__.py").touch()
    build = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o"]
    subprocess.run([*build, folder / "libamdhip64.so"], input=AMD_DRIVER, text=True, check=True)
    linked = ["-Wl,--no-as-needed,-rpath,$ORIGIN", f"-L{folder}", "-lamdhip64"]
    subprocess.run([*build, folder / "libc10_hip.so", *linked], input="", text=True, check=True)
    amd = driver | {"LD_LIBRARY_PATH": "", "PYTHONPATH": str(tmp_path)}
    assert take(stack, tmp_path, amd, ROOM)[0] == "0 4 2"
    assert take(stack, tmp_path, amd | {"HIP_VISIBLE_DEVICES": "3,5"}, ROOM)[0] == "5 4 2"


def test_without_a_folder_for_locks_a_process_still_gets_a_gpu(
    driver: dict[str, str], stack: ExitStack, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    assert take(stack, tmp_path / "file", driver)[0] in ("0", "1")


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_a_gpu_that_is_not_used_is_named_with_the_remedy(driver: dict[str, str]) -> None:
    done = subprocess.run([sys.executable, "-c", SAY], env=driver, capture_output=True, text=True)
    warning, device, error = done.stdout.splitlines()
    assert warning.startswith("WARNING This process uses the CPU, not the GPU Toy: this build")
    assert device == "INFO This process uses the CPU."
    assert error.startswith("a GPU is required")
    assert "pip install 'fluffle[gpu]'" in warning
    assert "pip install 'fluffle[gpu]'" in error


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"DRIVER_ERROR": "100"}, "no NVIDIA GPU was found"),
        ({"DRIVER_ERROR": "803"}, "NVIDIA's driver does not work (CUDA error 803)"),
        ({"DRIVER_ERROR": "100", "CUDA_VISIBLE_DEVICES": ""}, "with CUDA_VISIBLE_DEVICES=''"),
        ({"FLUFFLE_REQUIRE_GPU": "maybe"}, "FLUFFLE_REQUIRE_GPU=maybe must be 1 or 0"),
    ],
)
def test_a_process_that_requires_a_gpu_says_why_there_is_none(
    variables: dict[str, str], cause: str, driver: dict[str, str]
) -> None:
    script = "from fluffle.worker.engines.device_choice import use_device; use_device(None)"
    environment = driver | {"FLUFFLE_REQUIRE_GPU": "1"} | variables
    done = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True
    )
    assert cause in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(("cuda", "is_too_old"), [("12080", True), ("13000", False)])
def test_a_driver_that_is_too_old_for_pytorchs_cuda_is_named(
    cuda: str, is_too_old: bool, driver: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "torch.py").write_text(TORCH_WITH_CUDA_13)
    variables = {"DRIVER_CUDA": cuda, "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-c", USE_TORCH]
    done = subprocess.run(command, env=driver | variables, capture_output=True, text=True)
    assert done.stderr.startswith("This process uses the CPU, not the GPU Toy"), done.stderr
    assert ("driver 580 or newer, or run pip install 'torch<2.11'" in done.stderr) == is_too_old


@pytest.mark.parametrize(("build", "needed"), [('"13.0"', 580), ("None", 525)])
def test_no_build_is_advised_for_a_driver_of_cuda_11(
    build: str, needed: int, driver: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "torch.py").write_text(TORCH_WITH_CUDA_13.replace('"13.0"', build))
    variables = {"DRIVER_CUDA": "11040", "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-c", USE_TORCH]
    done = subprocess.run(command, env=driver | variables, capture_output=True, text=True)
    assert f"Use a machine with driver {needed} or newer" in done.stderr
    assert "pip install" not in done.stderr


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("in_docker", "device", "is_told"),
    [(True, "0000:00:1e.0", True), (True, "module", False), (False, "0000:00:1e.0", False)],
)
def test_a_container_without_the_gpu_of_its_host_names_the_line_for_compose(
    in_docker: bool, device: str, is_told: bool, tmp_path: Path
) -> None:
    if reason := why_unavailable() or ("the machine has a GPU" if gpus().visible else ""):
        pytest.skip(reason)
    (tmp_path / "torch.py").write_text(TORCH_WITH_CUDA_13)
    shown = [path for path in Path("/").iterdir() if path.name not in ("sys", ".dockerenv")]
    machine = [word for path in shown for word in ("--dev-bind-try", path, path)]
    machine += ["--dir", f"/sys/bus/pci/drivers/nvidia/{device}"]
    machine += ["--dir", "/.dockerenv"] if in_docker else []
    command = ["bwrap", *machine, sys.executable, "-c", USE_TORCH]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    environment.pop("CUDA_VISIBLE_DEVICES", None)
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert ("COMPOSE_FILE=compose.yaml:compose.gpu.yaml" in done.stderr) == is_told


def test_what_tensorflow_says_about_a_gpu_is_not_hidden(caplog: pytest.LogCaptureFixture) -> None:
    too_new = "TensorFlow was not built with CUDA kernel binaries compatible with this GPU."
    heard = f"""\
I0000 00:00:17.9 14 port.cc:153] oneDNN custom operations are on.
W0000 00:00:17.0 14 dlopen_checker.cc:38] Could not load dynamic library 'libtoy.so.12'; dlerror: …
W0000 00:00:17.0 14 gpu_device.cc:2359] Cannot dlopen some GPU libraries.
W0000 00:00:17.5 14 gpu_device.cc:2453] {too_new}
W0000 00:00:17.6 14 gpu_device.cc:2453] {too_new}
"""
    with caplog.at_level(logging.WARNING):
        tensorflow_log_filter._forward_messages(heard)
    assert caplog.messages == [too_new]
    assert "libtoy.so.12" in tensorflow_log_filter.missing_libraries


def test_the_processes_on_a_gpu_follow_its_memory() -> None:
    on_one = [capacity_of_gpus(fitting) / capacity_of_gpus(1) for fitting in (0, 1, 2, 9, None)]
    assert on_one == [0, 1, 2, 2, 2]
    assert capacity_of_gpus(2, evaluates_here=True) == capacity_of_gpus(1)
