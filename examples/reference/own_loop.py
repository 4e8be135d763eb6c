import os

import numpy as np

import fluffle as fl


def train(model: fl.Model, federation: fl.Federation) -> None:
    federation.send(model.weights + 1, examples=100)


# The aggregator's experiment has two versions, and lists shop-7 in participation.residents.
with fl.join(os.environ["FLUFFLE_BROKER"], name="shop-7", weights=np.zeros(3)) as federation:
    for model in federation:
        train(model, federation)
print(federation.result.version)  # 2
