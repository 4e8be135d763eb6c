"""Code and files of Keras 2, and the obvious attempts at some metrics."""

import numpy as np
import pytest

import fluffle as fl

keras = pytest.importorskip("keras")
pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

X = np.random.default_rng(0).random((60, 4), "float32")
Y = (X[:, 0] > 0.5).astype(int)


def network(outputs=2, loss="sparse_categorical_crossentropy"):
    layers = [keras.layers.BatchNormalization(), keras.layers.Dense(outputs, "softmax")]
    model = keras.Sequential([keras.Input((4,)), *layers])
    model.compile("adam", loss)
    return model


def simulate(folder, model=network, train=(X, Y), metrics=None, **keys):
    task = fl.keras_task(model, train, (X[::-1] + 1, Y), metrics=metrics)
    keys |= {"clients": 2, "versions": 1, "clock": "virtual", "slots": 1, "progress": False}
    return fl.run(task=task, out=folder / "run", **keys)


def test_arrays_and_files_that_do_not_fit_are_named(tmp_path):
    with pytest.raises(fl.UserError, match=r"array 4 .* shape \(4, 3\), but .*kernel has \(4, 2\)"):
        simulate(tmp_path, initial=network(3).get_weights())
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved/saved_model.pb").touch()
    with pytest.raises(fl.UserError, match=r"Keras 3 cannot read .* model.save_weights"):
        simulate(tmp_path, initial=tmp_path / "saved")


def older_model():
    from tensorflow.python.keras.engine.sequential import Sequential

    return Sequential()


@pytest.mark.parametrize(
    ("model", "remedy"),
    [
        (older_model, 'Sequential belongs to Keras 2.* Write "import keras"'),
        (lambda: keras.optimizers.legacy.SGD(), "Keras 2.* remove .legacy"),
        (lambda: keras.optimizers.SGD(lr=0.1), "Keras 2.* Write learning_rate="),
        (lambda: keras.backend.mean, "Keras 2.* now in keras.ops"),
        (lambda: network(2, lambda y, p: keras.backend.mean(p)), "Keras 2.* now in keras.ops"),
        (lambda: keras.Input(shape=10), "Keras 2.* as a tuple"),
        (lambda: None, "^the model's function returned nothing"),
    ],
)
def test_code_for_keras_2_is_told_what_to_change(tmp_path, model, remedy):
    with pytest.raises(fl.UserError, match=remedy):
        simulate(tmp_path, model)


@pytest.mark.parametrize(
    ("metric", "remedy"),
    [("r2", "'r2_score'"), ("rmse", "'root_mean_sq"), ("confusion_matrix", "run.confusion_matrix")],
)
def test_a_metric_of_another_library_leads_to_ours(tmp_path, metric, remedy):
    with pytest.raises(fl.UserError, match=remedy):
        simulate(tmp_path, metrics=[metric])


def test_labels_for_an_autoencoder_lead_to_anomaly_detection(tmp_path):
    with pytest.raises(fl.UserError, match=r"test\(\): .* docs/metrics.md#anomaly-detection"):
        simulate(tmp_path, network(4, "mse"), (X, X))


@pytest.mark.nightly
def test_a_refusal_and_a_result_do_not_depend_on_the_runs_in_between(tmp_path):
    def outcome(task, name):
        private = {"epsilon": 1.0, "clip_norm": 3.0, "sampling_rate": 0.5}
        keys = {"clients": 2, "versions": 1, "clock": "virtual", "slots": 1, "dp_sgd": private}
        try:
            return fl.run(task=task, out=tmp_path / name, progress=False, **keys).status
        except fl.UserError as error:
            return str(error)

    def task_of(x, y):
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
        return fl.keras_task(model, (x, y), (X + 1, Y))

    of_rows = task_of(X[:41] * 3, Y[:41])
    assert outcome(of_rows, "rows") == "finished"
    patients = fl.ClientData(X * 2, Y, groups=np.arange(60) // 4)
    lost = task_of(patients.x[3:] - 1, patients.y[3:].copy())
    assert outcome(of_rows, "rows again") == "finished"
    refusal = outcome(lost, "lost")
    assert "data with groups were read" in refusal
    assert outcome(lost, "lost again") == refusal
    assert outcome(task_of(patients.x[3:] - 1, patients.y[3:].copy()), "cell again") == refusal
