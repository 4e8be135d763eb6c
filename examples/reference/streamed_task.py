import numpy as np

import fluffle as fl


class Doubles(fl.StreamedTask):
    loss = "mean_squared_error"
    metrics = ("mean_absolute_error",)

    def model(self):
        import keras

        return keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])

    def stream(self, client, seed):
        import tensorflow as tf

        numbers = tf.data.Dataset.range(100, output_type=tf.float32).shuffle(100, seed=seed)
        return numbers.map(lambda number: (tf.stack([number / 100]), number / 50))

    def examples(self, client):
        return 100

    def test(self):
        x = np.array([[0.2], [0.5], [0.8]], "float32")
        return fl.Examples(x, 2 * x[:, 0])


run = fl.run(
    task=Doubles, clients=4, versions=10, optimizer="sgd", learning_rate=0.2, clock="virtual"
)
print(run.loss < 0.1)  # True
