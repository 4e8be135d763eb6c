"""A process holds a frozen model once, from a run's checks to its files."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")

pytestmark = [pytest.mark.nightly, pytest.mark.extras]

SCRIPT = """
import json, re, torch
from pathlib import Path
from torch import nn
import fluffle as fl

def run(width, clock):
    def model():
        base = nn.Sequential(*(nn.Linear(width, width, False, "meta") for _ in range(20)))
        for weight in base.requires_grad_(False).to_empty(device="cpu").parameters():
            weight.fill_(1 / width)
        return nn.Sequential(base, nn.Linear(width, 2))

    train, test = ((torch.randn(4, width), torch.arange(4) % 2) for _ in range(2))
    fl.run(
        task=fl.torch_task(model, train, test), clients=2, versions=1, mode="cohort", slots=1,
        optimizer="sgd", validation=0.0, clock=clock, out=f"run-{width}", progress=False,
    )
    return 1024 * int(re.search(r"VmHWM:\\s+(\\d+)", Path("/proc/self/status").read_text())[1])

print(json.dumps([run(4, "real"), run(1024, "real")]))
"""
MODEL_BYTES = 20 * 1024 * 1024 * 4


@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak in /proc")
def test_a_run_with_an_evaluator_needs_one_model(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SCRIPT]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    without_model, peak = json.loads(done.stdout)
    assert (tmp_path / "run-1024/model.safetensors").stat().st_size > MODEL_BYTES
    assert peak - without_model < 1.3 * MODEL_BYTES
