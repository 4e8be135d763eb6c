"""What the centre chooses for the Pythons, packages and GPUs of a host. No host is contacted."""

from dataclasses import replace
from pathlib import Path

import pytest

from fluffle.hosts.host_log import HostLog
from fluffle.hosts.installations import PYTHON, HostGpus, HostPython, installations_for
from fluffle.hosts.job import HostJob
from fluffle.hosts.packages import Packages
from fluffle.hosts.preparation import Preparation

TORCH = Packages(
    cpu=["numpy>=1.26", "pika>=1.3", "torch>=2.6"],
    gpu=["numpy>=1.26", "pika>=1.3", "torch>=2.6"],
    versions=["numpy==2.3.1", "pika==1.4.0", "torch==2.13.0", "torchvision==0.28.0"],
    supported=["torch>=2.6", "tensorflow>=2.18,<2.23"],
    named=["torchvision"],
    requirements={},
    wheels={},
    is_editable=False,
    fluffle="fluffle==0.8.0",
)
KERAS = replace(
    TORCH,
    cpu=["keras>=3.6", "tensorflow-cpu>=2.18"],
    gpu=["keras>=3.6", "tensorflow[and-cuda]>=2.18"],
    versions=["keras==3.16.0", "tensorflow==2.22.0", "tensorflow-cpu==2.22.0"],
    named=[],
)
GPU = HostGpus(names=["L4"], capability=89, cuda=13)


def python(prefix: str, **packages: str) -> HostPython:
    folders = [f"{prefix}/site-packages"]
    path = f"{prefix}/bin/python3"
    return HostPython(path=path, version=PYTHON, prefix=prefix, folders=folders, packages=packages)


def best(packages: Packages, pythons: list[HostPython], gpus: HostGpus = GPU) -> dict:
    return installations_for(packages, pythons, gpus)[0].message(packages, gpus)


@pytest.mark.parametrize(
    ("prefix", "version"),
    [("/usr", "2.8.0+cu128"), ("/venv/main", "2.14.1"), ("/opt/ngc", "2.8.0a0+5228986c39.nv25.6")],
)
def test_the_pytorch_of_an_image_stays(prefix: str, version: str) -> None:
    chosen = best(TORCH, [python("/bare"), python(prefix, torch=version)])
    assert chosen["inherited"] == [f"{prefix}/site-packages"]
    assert chosen["contents"]["required"] == ["numpy>=1.26", "pika>=1.3"]
    first = chosen["contents"]["constraints"][0]
    assert first == ["fluffle==0.8.0", f"torch=={version}", "pika==1.4.0"]


def test_the_tensorflow_of_an_image_gets_no_second_cuda() -> None:
    chosen = best(KERAS, [python("/usr", tensorflow="2.19.0")])
    assert (chosen["frameworks"], chosen["contents"]["required"]) == (
        ["tensorflow"],
        ["keras>=3.6"],
    )


def test_an_image_serves_only_with_a_version_that_all_accept() -> None:
    old, usual = python("/old", torch="2.1.0"), python("/usual", torch="2.8.0")
    same = python("/same", torch="2.13.0+cu126")
    offered = installations_for(TORCH, [old, usual, same], GPU)
    assert [one.of_image.get("torch") for one in offered] == ["2.13.0+cu126", "2.8.0", None]
    assert not best(replace(TORCH, named=["Torch==2.13.0"]), [usual])["inherited"]
    assert not best(replace(TORCH, cpu=["numpy"], gpu=["numpy"], named=[]), [usual])["inherited"]


@pytest.mark.parametrize(
    ("packages", "capability", "cuda", "constraint"),
    [
        (TORCH, 89, 13, "torch==2.13.0"),
        (TORCH, 89, 12, "torch<2.11"),
        (TORCH, 89, 11, "torch==2.13.0"),
        (TORCH, 70, 13, "torch<2.11"),
        (TORCH, 61, 12, "torch==2.13.0"),
        (KERAS, 70, 12, "nvidia-cudnn-cu12<9.11"),
    ],
)
def test_the_build_fits_the_driver_and_the_gpu(
    packages: Packages, capability: int, cuda: int, constraint: str
) -> None:
    gpus = HostGpus(names=["L4"], capability=capability, cuda=cuda)
    first = best(packages, [python("/usr")], gpus)["contents"]["constraints"][0]
    assert constraint in first
    assert ("torchvision==0.28.0" in first) == (constraint == "torch==2.13.0")


def test_only_a_version_that_was_not_intended_is_a_surprise() -> None:
    image, _ = installations_for(TORCH, [python("/usr", torch="2.8.0")], GPU)
    installed = {"torch": "2.8.0", "numpy": "2.3.1", "pika": "1.3.2"}
    assert image.differences(TORCH, installed) == (
        "torch 2.8.0 instead of 2.13.0",
        "pika 1.3.2 instead of 1.4.0",
    )


def test_a_driver_of_cuda_11_gets_no_cuda_12_but_may_use_its_image() -> None:
    gpus = HostGpus(names=["T4"], capability=75, cuda=11)
    assert best(KERAS, [python("/usr")], gpus)["contents"]["required"] == KERAS.cpu
    chosen = best(TORCH, [python("/usr", torch="2.7.1+cu118")], gpus)
    assert (chosen["frameworks"], chosen["device"]) == (["torch"], "gpu")


@pytest.mark.parametrize(
    ("packages", "cuda", "is_told"),
    [
        (KERAS, 11, True),
        (TORCH, 11, True),
        (TORCH, 12, False),
        (TORCH, None, False),
        (replace(KERAS, cpu=["numpy"], gpu=["numpy"]), 11, False),
    ],
)
def test_an_old_driver_is_named_before_pip_runs(
    packages: Packages, cuda: int | None, is_told: bool, tmp_path: Path
) -> None:
    job = HostJob(None, [], packages, expected=None, arguments=[], variables={})
    log = HostLog("rented", tmp_path / "log")
    log.begin("connecting")
    gpus = {"names": ["T4"], "cuda": cuda}
    found = {"kind": "found", "pythons": [python("/usr").model_dump()], "gpus": gpus}
    Preparation(job, log).answer(found, lambda frame: True)
    assert ("driver 525 or newer" in log.file.read_text()) == is_told
