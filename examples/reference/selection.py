import fluffle as fl


class LowestIds(fl.Selection):
    """Chooses the available clients with the lowest ids."""

    def choose(self, moment, size):
        return sorted(moment.candidates, key=int)[:size]


run = fl.run("synthetic", selection=LowestIds, versions=3, clock="virtual")
print(run.updates["client"].astype(int).max())  # 9
