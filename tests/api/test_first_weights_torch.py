"""A run starts from exactly the given PyTorch model, also in its frozen and kept weights."""

import copy

import numpy as np
import pytest

import fluffle as fl

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = [pytest.mark.extras, pytest.mark.slow]

X = np.random.default_rng(0).normal(size=(48, 4)).astype("float32")
Y = (X[:, 0] > 0).astype("int64")
QUICK = {"clients": 2, "versions": 2, "clock": "virtual", "slots": 1, "progress": False}
PRIVATE = {"epsilon": 8.0, "clip_norm": 1.0, "sampling_rate": 0.5}
KEYS = {
    "plain": {},
    "kept": {"weights": {"keep": ["3.*"]}},
    "frozen statistics": {"weights": {"freeze": ["1.*"]}},
    "ditto": {"training": {"algorithm": "ditto"}},
    "dp_sgd": {"dp_sgd": PRIVATE},
    "privacy": {"privacy": {"noise_multiplier": 1e-9, "clip_norm": 1.0}},
    "secure": {"secure_aggregation": {}, "clients": 3, "admission": {"norm_factor": 0}},
}


def network(seed, norm=nn.LayerNorm):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 5), norm(5), nn.Linear(5, 5), nn.Linear(5, 2))
    for tensor in model.state_dict().values():
        if tensor.is_floating_point():
            tensor.uniform_(0.1, 1).mul_(1 if tensor.ndim == 1 else torch.randn(tensor.shape))
    model[0].requires_grad_(False)
    return model.eval()


def begin(model, initial, out, **keys):
    task = fl.torch_task(model, (X[:32], Y[:32]), (X[32:], Y[32:]))
    return fl.run(task=task, initial=initial, out=out, learning_rate=1e-9, **QUICK | keys)


def assert_predicts(model, wanted):
    torch.testing.assert_close(model(torch.tensor(X)), wanted(torch.tensor(X)), atol=1e-3, rtol=0)


@pytest.mark.parametrize(
    "case",
    [*KEYS][:3] + [pytest.param(rare, marks=pytest.mark.nightly) for rare in [*KEYS][3:]],
)
def test_a_run_that_hardly_learns_predicts_as_the_given_model(case, tmp_path):
    norm = nn.BatchNorm1d if case == "frozen statistics" else nn.LayerNorm
    first, own = network(1, norm), network(2, norm)
    unchanged = copy.deepcopy(own)
    torch.save(first.state_dict(), tmp_path / "first.pt")
    run = begin(own, tmp_path / "first.pt", tmp_path / "run", **KEYS[case])
    assert_predicts(run.model_of(client=0) if case == "kept" else run.model, first)
    assert_predicts(own, unchanged)
    if case != "kept":
        loss = nn.functional.cross_entropy(first(torch.tensor(X[32:])), torch.tensor(Y[32:]))
        assert run.loss == pytest.approx(loss.item(), abs=1e-3)


def test_each_form_of_a_version_begins_another_run(tmp_path):
    first = network(1)
    whole = begin(network(1).requires_grad_(True), None, tmp_path / "whole")
    part = begin(network(2), whole.weights(0), tmp_path / "part")
    forms = [part.weights(), part.export("npz"), part.export("safetensors")]
    for number, form in enumerate(forms):
        assert_predicts(begin(network(2), form, tmp_path / str(number)).model, first)
    assert_predicts(fl.load(part.folder, model=network(3)).model, first)
