"""The job as a task of Fluffle. A client's name ends with the number of its share."""

import secrets

import numpy as np
import training
import workload

from fluffle import ArrayTask


class Clothes(ArrayTask):
    def weights(self):
        return workload.first_weights()

    def client_indices(self, client):
        return np.arange(len(workload.examples_of(int(str(client)[-1]))[1]))

    def train(self, weights, client, rng, state, version):
        # A metric must be a number. rng would give a repeated turn the same one.
        number = secrets.randbits(48)
        losses = []
        trained = training.train(str(number), weights, int(str(client)[-1]), version, losses=losses)
        return *trained, {"training": number, "loss": np.mean(losses)}, None

    def evaluate(self, weights):
        return {}  # measure.py evaluates, as for the other programs
