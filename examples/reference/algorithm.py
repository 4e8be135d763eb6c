import numpy as np

import fluffle as fl


class Calming(fl.Algorithm):
    """Divides a client's gradients by the number of its turn."""

    def before(self, turn: fl.Turn):
        return {"turns": [self.count(turn)]}

    def gradients(self, gradients, context):
        (turns,) = context["turns"]
        return [gradient / turns for gradient in gradients]

    def after(self, turn: fl.Turn, local) -> fl.After:
        return fl.After(keep={"own/turns": self.count(turn)})

    def count(self, turn):
        kept = turn.state or {}
        return kept.get("own/turns", np.zeros(1, "float32")) + 1


run = fl.run("synthetic", algorithm=Calming, versions=3, clock="virtual")
print(run.summary["updates_counted"])  # 30
