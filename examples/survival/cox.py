"""A Cox model of survival, with a baseline hazard for each hospital. See README.md."""

from functools import cached_property

import numpy as np

from fluffle import ArrayTask, read_csv

#: For each column: the difference that a hazard ratio is about, such as 10 years.
STEPS = {"age": 10, "creatinine": 0.25, "treated": 1}
SCALE = np.array([*STEPS.values()])


class Cox(ArrayTask):
    def read(self, file):
        names = {"target": ["days", "died"], "client": "hospital", "features": [*STEPS]}
        return read_csv(self.data_dir / file, **names)

    @cached_property
    def patients(self):
        return self.read("train.csv")

    @cached_property
    def held_out(self):
        return self.read("held-out.csv")

    def dataset(self):
        return self.patients.examples

    def owners(self):
        return self.patients.owners

    def test_owners(self):
        return self.held_out.owners

    def test(self):
        return self.held_out.examples

    def weights(self):
        return {"log_hazard_ratios": np.zeros(len(STEPS))}

    def train(self, weights, client, rng, state):
        # One step in a turn: the mean of the hospitals' steps is then a step on all patients.
        beta = weights["log_hazard_ratios"]
        mine = self.client_indices(client)
        parts = [loss_and_gradient(beta, *one) for one in hospitals(self.patients, mine)]
        loss, gradient = (sum(values) / len(mine) for values in zip(*parts))
        beta = beta - self.training.learning_rate * gradient
        return {"log_hazard_ratios": beta}, len(mine), {"loss": loss}, None

    def evaluate(self, weights, test_indices=slice(None)):
        beta = weights["log_hazard_ratios"]
        parts = list(hospitals(self.held_out, test_indices))
        loss = sum(loss_and_gradient(beta, *one)[0] for one in parts)
        right, pairs = np.sum([concordant(beta, *one) for one in parts], axis=0)
        patients = sum(len(days) for _, days, _ in parts)
        return {"loss": loss / patients, "concordance": right / pairs}


def hospitals(data, chosen):
    """Yields the inputs, days and deaths of each hospital's chosen patients."""
    x, y, owners = data.x[chosen], data.y[chosen], data.owners[chosen]
    for owner in np.unique(owners):
        here = owners == owner
        yield x[here] / SCALE, y[here, 0], y[here, 1] == 1


def loss_and_gradient(beta, x, days, died):
    """Returns the negative log partial likelihood, with Breslow's rule for ties."""
    order = np.argsort(-days)
    x, days, died = x[order], days[order], died[order]
    scores = x @ beta - (x @ beta).max()
    hazards = np.exp(scores)
    # On the day of a death, all patients up to this place in the order are still observed.
    last = np.searchsorted(-days, -days[died], side="right") - 1
    at_risk = np.cumsum(hazards)[last]
    expected = np.cumsum(hazards[:, None] * x, axis=0)[last] / at_risk[:, None]
    return (np.log(at_risk) - scores[died]).sum(), (expected - x[died]).sum(axis=0)


def concordant(beta, x, days, died):
    """Returns in how many pairs the patient who died first has the higher risk, and all pairs."""
    risks = x @ beta
    outlived = (days[died, None] < days) | ((days[died, None] == days) & ~died)
    higher = (1 + np.sign(risks[died, None] - risks)) / 2
    return higher[outlived].sum(), outlived.sum()
