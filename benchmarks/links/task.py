"""The job as a task of Fluffle."""

import numpy as np
import workload

from fluffle import ArrayTask


class Clothes(ArrayTask):
    def __init__(self, is_simulated=False):
        self.is_simulated = is_simulated

    def weights(self):
        return workload.first_weights()

    def client_indices(self, client):
        _, labels = workload.examples_of(int(str(client)[-1]))
        return np.arange(len(labels))

    def train(self, weights, client, rng, state, version):
        seconds = 0 if self.is_simulated else workload.TRAINING_S
        losses = []
        trained = workload.train(weights, int(str(client)[-1]), version, seconds, losses=losses)
        return *trained, {"loss": sum(losses) / len(losses)}, None

    def evaluate(self, weights):
        if not self.is_simulated:  # measure.py evaluates, as for the other programs
            return {}
        return {"accuracy": workload.accuracies(weights, workload.folder().parent)[0]}
