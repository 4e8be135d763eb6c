"""The model, and how a machine reads its table. Replace both with your own."""

from functools import cached_property

from fluffle import Task, read_csv


class MyTask(Task):
    """Predicts the sales from three other columns."""

    loss = "mean_squared_error"
    metrics = ("mean_absolute_error",)

    def model(self):
        import keras  # imported here, so that other commands start without TensorFlow

        return keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])

    @cached_property
    def parts(self):  # self.data_dir is the machine's --data. New rows are read by themselves
        features = ["discount", "warmth", "weekend"]  # so a further column changes nothing yet
        return read_csv(self.data_dir, target="sales", features=features).split(test=0.2)

    def dataset(self):
        return self.parts[0].examples

    def test(self):  # these rows decide whether a version replaces the machine's model
        return self.parts[1].examples
