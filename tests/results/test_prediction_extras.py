"""A run of a PyTorch model predicts from raw rows."""

from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from tests.results.table_run import EXPECTED, NEW, next_day, parts, simulate
from tests.worker.files.patient_table import INPUTS, patients

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.extras


def test_pytorch_predicts_after_preprocess(tmp_path: Path) -> None:
    train, test = parts()
    other = fl.read_frame(patients(3), target="ill", like=train)
    model = torch.nn.Linear(len(INPUTS), 2)
    task = fl.torch_task(model, {"a": train, "b": other}, test, preprocess=lambda x: x * 2)
    run = simulate(tmp_path, task, partition="natural")
    expected = run.model_of(preprocess=False)(torch.from_numpy(EXPECTED * 2)).detach()
    np.testing.assert_allclose(run.predict(NEW), expected, atol=1e-4)
    with pytest.raises(fl.UserError, match="preprocess=function"):
        next_day(run).predict(NEW)
    later = next_day(run, preprocess=lambda x: x * 2)
    np.testing.assert_allclose(later.predict(NEW), expected, atol=1e-4)


def test_a_scripts_module_is_passed_and_personal_weights_need_a_client(
    tmp_path: Path, said: list[str]
) -> None:
    model = type("Net", (torch.nn.Linear,), {})(len(INPUTS), 2)
    for metrics in (["accuracy"], ["accuracy", "auc"]):
        run = simulate(tmp_path, fl.torch_task(model, *parts(), metrics=metrics), keep=["bias"])
    assert any("has no auc" in line for line in said)
    expected = run.predict(NEW, client=0)
    with pytest.raises(fl.UserError, match="client="):
        run.predict(NEW)
    with pytest.raises(fl.UserError, match=r"model=Net\(\)"):
        next_day(run).predict(NEW, client=0)
    np.testing.assert_array_equal(next_day(run, model=model).predict(NEW, client=0), expected)
