"""The model of a task with ``preprocess`` gets each input prepared exactly once."""

import numpy as np
import pytest

import fluffle as fl

X = np.random.default_rng(0).normal(120, 15, (400, 4)).astype("float32")
Y = (X[:, 0] + X[:, 1] > 240).astype("int64")


def scaled(x):
    return (x - 120) / 15


def check(run, outputs_of):
    with pytest.raises(fl.UserError, match=r"model_of\(preprocess=True\)"):
        outputs_of(run.model, X)
    raw = outputs_of(run.model_of(preprocess=True), X)
    assert np.mean(raw.argmax(1) == Y) == pytest.approx(run.accuracy)
    np.testing.assert_allclose(
        outputs_of(run.model_of(preprocess=False), scaled(X)), raw, atol=1e-5
    )


@pytest.mark.tensorflow
@pytest.mark.slow
def test_with_keras(tmp_path):
    import keras

    class Scaled(fl.Task):
        def model(self):
            return keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])

        def dataset(self):
            return X, Y

        def test(self):
            return X, Y

        def preprocess(self, x):
            return scaled(x)

    run = fl.run(task=Scaled, clients=2, versions=3, learning_rate=0.1, out=tmp_path / "run")
    check(run, lambda model, x: np.asarray(model(x)))
    check(run, lambda model, x: model.predict(x, verbose=0))
    metrics = run.model_of(preprocess=True).evaluate(X, Y, verbose=0, return_dict=True)
    assert metrics["accuracy"] == pytest.approx(run.accuracy)
    run.model.save(tmp_path / "own.keras")
    assert keras.saving.load_model(tmp_path / "own.keras")(scaled(X)).shape == (400, 2)


@pytest.mark.extras
def test_with_pytorch(tmp_path):
    torch = pytest.importorskip("torch")
    task = fl.torch_task(torch.nn.Linear(4, 2), (X, Y), (X, Y), preprocess=scaled)
    run = fl.run(task=task, clients=2, versions=3, learning_rate=0.1, out=tmp_path / "run")
    check(run, lambda model, x: model(torch.from_numpy(x)).detach().numpy())
    check(run, lambda model, x: model.forward(torch.from_numpy(x)).detach().numpy())
    assert [*run.model.state_dict()] == ["weight", "bias"]
    with pytest.raises(fl.UserError, match=r"prepared twice.*preprocess=False"):
        fl.torch_task(run.model_of(preprocess=True), (X, Y), (X, Y), preprocess=scaled)
    other = fl.torch_task(torch.nn.Linear(4, 2, bias=False), (X, Y), (X, Y), preprocess=scaled)
    with pytest.raises(fl.UserError, match="The task's code, model or settings were changed"):
        fl.run(task=other, clients=2, versions=3, learning_rate=0.1, out=tmp_path / "run")
