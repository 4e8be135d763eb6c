import fluffle as fl


class OwnWeightsFirst(fl.Algorithm):
    """Trains the weights that the client keeps for one epoch, and then those that it sends."""

    def phases(self, epochs):
        return [fl.Phase(1, "keep"), fl.Phase(epochs - 1, "send")]


personal = {"keep": ["*/bias"]}
run = fl.run("synthetic", algorithm=OwnWeightsFirst, weights=personal, versions=3, clock="virtual")
print(run.summary["updates_counted"])  # 30
