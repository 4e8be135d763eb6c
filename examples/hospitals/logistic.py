"""Logistic regression on a hospital's table of patients. Both studies use it."""

from functools import cached_property

import numpy as np

from fluffle import ArrayTask, StudyTable


class Logistic(ArrayTask):
    @cached_property
    def parts(self):  # a patient stays on one side, whichever rows are added or deleted
        return StudyTable(self).read().split(test=0.4)

    def dataset(self):
        return self.parts[0].examples

    def test(self):
        return self.parts[1].examples

    def weights(self):
        return {"w": np.zeros(StudyTable(self).inputs, np.float32), "b": np.zeros(1, np.float32)}

    def train(self, weights, client, rng, state):
        x, y = self.dataset()
        for _ in range(self.training.epochs):
            errors = risks(log_odds(weights, x)) - y
            weights["w"] -= self.training.learning_rate * x.T @ errors / len(y)
            weights["b"] -= self.training.learning_rate * errors.mean()
        return weights, len(y), {"loss": loss(log_odds(weights, x), y)}, None

    def predict(self, weights, x):  # for run.predict(table)
        return risks(log_odds(weights, x))

    def test_scores(self, weights):  # for the AUC of all hospitals' patients
        return log_odds(weights, self.test().x)

    def evaluate(self, weights, test_indices=slice(None)):  # the indices give the report's interval
        scores = self.test_scores(weights)[test_indices]
        y = self.test().y[test_indices]
        return {"loss": loss(scores, y), "auc": auc(scores, y)}


def log_odds(weights, x):
    return x @ weights["w"] + weights["b"]


def risks(scores):
    return np.exp(-np.logaddexp(0, -scores))


def loss(scores, y):
    return np.mean(np.logaddexp(0, scores) - y * scores)


def auc(scores, y):
    """Returns how often a patient with the outcome has a higher score than one without it."""
    without = np.sort(scores[y == 0])
    below = [np.searchsorted(without, scores[y == 1], side) for side in ("left", "right")]
    return np.mean(below) / len(without)
