"""The job as a task of Fluffle."""

import workload

from fluffle import ArrayTask


class Adding(ArrayTask):
    def weights(self):
        return workload.first_weights()

    def train(self, weights, client, rng, state, version):
        if version == 0:
            workload.wait_for_all()
        return workload.train(weights, int(client)), workload.examples(int(client)), {}, None

    def evaluate(self, weights):
        return {}
