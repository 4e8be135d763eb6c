"""A program that builds frozen weights on two devices, of which the second plays a GPU."""

import os
import sys
from typing import Any

import numpy as np

import fluffle as fl
from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.registry import ENGINES
from fluffle.worker.engines.runtime import configure


class Frozen(fl.Task):
    def model(self) -> Any:
        import keras

        def rounded_by_device(shape: Any, dtype: Any = None) -> Any:
            values = keras.initializers.Orthogonal()(shape, dtype)
            return values + 1e-6 * ("1" in str(values.device)[-3:])

        base = keras.layers.Dense(4, kernel_initializer=rounded_by_device, name="base")
        return keras.Sequential([keras.Input((4,)), base, keras.layers.Dense(2, "softmax")])

    def dataset(self) -> fl.Examples:
        return fl.Examples(np.eye(4, dtype=np.float32), np.arange(4) % 2)

    test = dataset


def main(name: str) -> None:
    os.environ["XLA_FLAGS"] = "--xla_force_host_platform_device_count=2"
    if name == "tensorflow":
        import tensorflow as tf

        two = [tf.config.LogicalDeviceConfiguration()] * 2
        tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], two)
    configure(1, name)
    import keras

    from fluffle.worker.training.keras.building import seeded_model
    from fluffle.worker.training.keras.weight_groups import select_weights

    tables = {
        "task": {"name": register_local_class(Frozen), "clients": 1, "validation": 0.0},
        "training": {"engine": name},
        "weights": {"freeze": ["base/*"]},
    }
    plan, engine = Plan.of(Experiment.model_validate(tables), "delta"), ENGINES[name]
    trainer: Any = engine.make_trainer(plan)
    of_cpu = trainer.initial()
    drawn_on_cpu = engine.model(plan, of_cpu).get_weights()[0]
    with keras.device("cpu:1"):
        on_gpu = type(trainer)(plan)
        earlier = seeded_model(trainer.task, plan.seed)  # as in 0.7.0
        of_earlier = select_weights(plan.weights, earlier).initial()
        assert not np.array_equal(earlier.get_weights()[0], drawn_on_cpu)
        assert np.array_equal(engine.model(plan, of_cpu).get_weights()[0], drawn_on_cpu)
        kept = engine.model(plan, of_earlier).get_weights()[0]
        assert np.array_equal(kept, earlier.get_weights()[0])
    np.testing.assert_equal(on_gpu.initial(), of_cpu)
    assert any(np.array_equal(one, kept) for one in on_gpu._whole_of(of_earlier).values())
    np.testing.assert_equal(on_gpu._whole_of(of_cpu), trainer._whole_of(of_cpu))


if __name__ == "__main__":
    main(sys.argv[1])
