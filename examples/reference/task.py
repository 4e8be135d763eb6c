import numpy as np

import fluffle as fl


class Sums(fl.Task):
    loss = "mean_squared_error"
    metrics = ("mean_absolute_error",)

    def model(self):
        import keras

        return keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])

    def dataset(self):
        x = np.random.default_rng(1).normal(size=(600, 3)).astype("float32")
        return fl.Examples(x, x.sum(axis=1))

    def test(self):
        x = np.random.default_rng(2).normal(size=(100, 3)).astype("float32")
        return fl.Examples(x, x.sum(axis=1))


run = fl.run(
    task=Sums, clients=4, versions=30, optimizer="sgd", learning_rate=0.05, clock="virtual"
)
print(run.loss < 0.1)  # True
