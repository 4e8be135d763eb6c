"""Under the real clock, nobody can repeat the noise of DP-SGD."""

import numpy as np
import pytest

import fluffle as fl

pytestmark = [pytest.mark.slow, pytest.mark.tensorflow]

KEYS = {
    "task": "digits-lr",
    "clients": 3,
    "versions": 3,
    "mode": "cohort",
    "strategy": "fedavg",
    "slots": 1,
    "progress": False,
    "dp_sgd": {"epsilon": 0.2, "clip_norm": 1.0, "sampling_rate": 0.5},
}


@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_only_a_simulation_repeats_its_noise_and_each_client_has_one_count(clock, tmp_path) -> None:
    runs = [fl.run(out=tmp_path / name, clock=clock, **KEYS) for name in "ab"]
    counts = [run.updates.groupby("client")["examples"].unique().map(tuple) for run in runs]
    assert {len(one) for of_run in counts for one in of_run} == {1}
    first, second = (np.concatenate([*map(np.ravel, run.weights().values())]) for run in runs)
    privacy = runs[0].summary["privacy"]
    is_virtual = clock == "virtual"
    assert np.array_equal(first, second) == counts[0].equals(counts[1]) == is_virtual
    assert any("seed" in line for line in privacy["caveats"]) == is_virtual
    assert privacy["epsilon"] <= 0.2


@pytest.mark.nightly
def test_an_encoding_from_the_exact_data_is_only_simulated(tmp_path) -> None:
    import keras

    rows = [f"{number % 37},{number % 2}" for number in range(200)]
    (tmp_path / "ages.csv").write_text("\n".join(["age,ill", *rows]))
    data = fl.read_csv(tmp_path / "ages.csv", target="ill", standardize=True)
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(2, "softmax")])
    keys = KEYS | {"task": fl.keras_task(model, data, (data.x[:50] + 1, data.y[:50]))}
    assert fl.run(out=tmp_path / "virtual", clock="virtual", **keys).status == "finished"
    with pytest.raises(fl.UserError, match="does not cover the columns' encoding"):
        fl.run(out=tmp_path / "real", **keys)
