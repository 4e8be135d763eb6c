"""The same small training as a task for a site, and as a program with ``fl.join``."""

import os
import sys

import numpy as np

import fluffle as fl


def first_weights():
    size = int(os.environ["MEGABYTES"]) * 25_000
    return {f"layer{number}": np.ones(size, np.float32) for number in range(10)}


def trained(weights):
    for array in weights.values():
        array += 0.001
    return weights


class Adds(fl.ArrayTask):
    def weights(self):
        return first_weights()

    def train(self, weights, client, rng, state):
        return trained(weights), 100, {"loss": 1.0}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}


if __name__ == "__main__":
    url, name = sys.argv[1:]
    with fl.join(url, name="box", weights=first_weights(), federation=name) as federation:
        for model in federation:
            loss = {"loss": 1.0}
            federation.send(trained(model.weights), examples=100, metrics=loss, evaluation=loss)
