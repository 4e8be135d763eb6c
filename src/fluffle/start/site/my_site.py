"""The study's task. A person at each site reads this file before it runs there."""

from functools import cached_property

from fluffle import StudyTable, Task


class MySite(Task):
    """Predicts the target of experiment.toml from its other columns."""

    def model(self):
        import keras  # imported here, because the aggregator has no TensorFlow
        from keras import layers

        table = StudyTable(self)
        return keras.Sequential(
            [
                keras.Input((table.inputs,)),
                layers.Dense(16, activation="relu"),
                layers.Dense(len(table.classes), activation="softmax"),
            ]
        )

    @cached_property
    def parts(self):  # the site's table, in the study's names, codes and units
        return StudyTable(self).read().split(test=0.25)

    def dataset(self):  # this site's training examples
        return self.parts[0].examples

    def test(self):  # its held-out examples
        return self.parts[1].examples
