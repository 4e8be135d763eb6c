"""Without a word about the optimizer, DP-SGD learns about as well as at its best fixed rate."""

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.resume_settings import with_original_defaults
from fluffle.schemas import Plan
from fluffle.schemas.study.proposals import site_settings
from fluffle.worker.training.local_baseline import plan_alone

TABLE = {"epsilon": 1.0, "clip_norm": 1.0}


@pytest.mark.parametrize(
    ("given", "used"),
    [
        ({}, ("sgd", "auto")),
        ({"optimizer": "sgd", "momentum": 0.5}, ("sgd", "auto")),
        ({"optimizer": "sgd", "learning_rate": 0.001}, ("sgd", 0.001)),
        ({"optimizer": "adam"}, ("adam", 0.001)),
        ({"learning_rate": 0.02}, ("adam", 0.02)),
    ],
)
def test_what_the_user_has_named_stays_also_in_the_ledger(given, used) -> None:
    experiment = fl.Experiment(dp_sgd=TABLE, training=given)
    for one in (experiment, fl.Experiment.stored(experiment.model_dump_json())):
        assert (one.training.optimizer, one.training.learning_rate) == used


@pytest.mark.parametrize("tables", [{}, {"dp_sgd": TABLE}])
def test_the_automatic_rate_needs_private_sgd(tables) -> None:
    training = {"learning_rate": "auto", "optimizer": "adam" if tables else "sgd"}
    with pytest.raises(ValueError, match="'auto' works only with"):
        fl.Experiment(training=training, **tables)


def test_a_run_that_began_with_adam_keeps_it_and_the_terms_that_sites_approved() -> None:
    began = fl.Experiment(dp_sgd=TABLE, training={"optimizer": "adam"})
    today = fl.Experiment(dp_sgd=TABLE)
    plan = Plan.of(with_original_defaults(today, began), "delta")
    assert plan == Plan.of(began, "delta")
    assert not any(key.startswith("training.") for key in site_settings(plan))
    assert plan_alone(Plan.of(today, "delta")).training == began.training


@pytest.mark.nightly
@pytest.mark.parametrize(
    "framework",
    [
        pytest.param("keras", marks=pytest.mark.tensorflow),
        pytest.param("torch", marks=pytest.mark.extras),
    ],
)
@pytest.mark.parametrize(("rows", "norm"), [(300, 20.0), (3000, 0.2)])
def test_a_regression_comes_near_its_optimum_with_any_norm(framework, rows, norm, tmp_path) -> None:
    rng = np.random.default_rng(5)
    x = rng.normal(size=(3 * rows + 1000, 3)).astype("float32")
    y = (x @ [[1.0], [-2.0], [0.5]] + rng.normal(size=(len(x), 1))).astype("float32")
    data = (x[1000:], y[1000:]), (x[:1000], y[:1000])
    if framework == "torch":
        nn = pytest.importorskip("torch").nn

        task = fl.torch_task(lambda: nn.Linear(3, 1), *data, loss=nn.MSELoss())
    else:
        import keras

        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, None, True, "zeros")])
        model.compile(loss="mse")
        task = fl.keras_task(model, *data)
    table = {"epsilon": 2.0, "clip_norm": norm}
    keys = {"clients": 3, "versions": 10, "clock": "virtual", "slots": 1, "progress": False}
    # The optimum has the loss 1, and a model that has learnt nothing about 6.
    assert fl.run(task=task, dp_sgd=table, out=tmp_path, **keys).loss < 1.3
