"""Whole runs on PyTorch, in processes in which TensorFlow and Keras cannot be imported."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.broker.admin.private_server import Node
from fluffle.schemas.tensors import tensors_sha256
from tests.docs import ROOT, example

pytest.importorskip("torch")
pytestmark = [pytest.mark.nightly, pytest.mark.extras]

#: Runs the manual's comparison twice, and one of its methods with a process for each of two slots.
COMPARISON = """
{cases}
from tests.worker.engines.torch_tasks import cnn, pictures

task = fl.torch_task(cnn, pictures(4000), pictures(200, seed=1))
shorter = dict(task=task, min_examples=1, max_minutes=2.0)
fl.sweep("methods", cases, slots=1, out="first", **shorter)
fl.sweep("methods", cases, slots=1, out="second", **shorter)
fl.sweep("methods", dict(SCAFFOLD=cases["SCAFFOLD"]), slots=2, out="processes", **shorter)
"""


@pytest.fixture
def without_tensorflow(tmp_path: Path) -> dict[str, str]:
    """The environment of a process in which these imports fail."""
    folder = tmp_path / "missing"
    folder.mkdir()
    for name in ("tensorflow", "keras", "jax"):
        (folder / f"{name}.py").write_text(f"raise ImportError('{name} is not installed')")
    return {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)])}


def python(*words: object, folder: Path, environment: dict[str, str]) -> str:
    command = [sys.executable, *map(str, words)]
    ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def hashes_in(sweep: Path) -> dict[str, str]:
    """The hash of each run's last version, by the name of its folder."""
    folders = [summary.parent for summary in sweep.glob("*/summary.json")]
    return {folder.name: tensors_sha256(fl.load(folder).weights()) for folder in folders}


def test_the_six_methods_for_a_paper_learn_and_repeat(
    tmp_path: Path, without_tensorflow: dict[str, str]
) -> None:
    of_manual = example("docs/sweeps.md", 'fl.sweep("methods"').partition("runs = ")[0]
    (tmp_path / "compare.py").write_text(COMPARISON.format(cases=of_manual))
    python("compare.py", folder=tmp_path, environment=without_tensorflow)
    first = hashes_in(tmp_path / "first")
    assert len(set(first.values())) == 6
    assert hashes_in(tmp_path / "second") == first
    ((scaffold, in_processes),) = hashes_in(tmp_path / "processes").items()
    assert in_processes == first[scaffold]
    for run in (fl.load(tmp_path / "first" / name) for name in first):
        assert run.accuracy > 0.7, run.folder  # the synchronous methods have three rounds
        assert run.summary["failures"] == 0
        assert (run.weights()["non_trainable/1.running_var"] > 0).all()


@pytest.mark.rabbitmq
@pytest.mark.network
@pytest.mark.timeout(900)
def test_two_workers_fine_tune_a_pretrained_resnet_18_over_rabbitmq(
    tmp_path: Path, without_tensorflow: dict[str, str], rabbitmq: Node, federation: str
) -> None:
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    pretrained = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    command = ["-m", "fluffle", "run", ROOT / "examples" / "pretrained_resnet.toml", "--json"]
    command += ["--broker", rabbitmq.url, "--federation", federation, "--workers", 2, "--slots", 1]
    printed = python(*command, "--out", "out", folder=tmp_path, environment=without_tensorflow)
    summary = json.loads(printed)
    assert (summary["versions"], summary["updates_counted"], summary["failures"]) == (3, 6, 0)
    assert summary["metrics"]["accuracy"] >= 0.9
    tuned = load_file(tmp_path / "out" / "model.safetensors")
    assert tuned.keys() == pretrained.keys()
    key = "layer3.0.conv1.weight"
    assert 0 < (tuned[key] - pretrained[key]).norm() < 0.2 * pretrained[key].norm()
