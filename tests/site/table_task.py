"""A task in NumPy for sites with tables, and data for it."""

from pathlib import Path

import numpy as np

TASK = '''
from functools import cached_property

import numpy as np

from fluffle import ArrayTask, read_csv


class Ward(ArrayTask):
    """Logistic regression on a site's table. A quarter of the rows is held out."""

    classes = ("well", "ill")
    columns = ("age", "creatinine")

    def __init__(self, mean=(60.0, 1.0), variance=(100.0, 0.1)):
        self.mean = np.array(mean)
        self.deviation = np.sqrt(variance)

    @cached_property
    def parts(self):
        file = self.data_dir / "patients.csv"
        names = {"features": self.columns, "classes": self.classes}
        return read_csv(file, target="outcome", drop_rows_with=[""], **names).split(0.25)

    def dataset(self):
        return self.parts[0].examples

    def test(self):
        return self.parts[1].examples

    def weights(self):
        return {"w": np.zeros(2, np.float32), "b": np.zeros(1, np.float32)}

    def chances(self, weights, x):
        scores = (x - self.mean) / self.deviation @ weights["w"] + weights["b"]
        return 1 / (1 + np.exp(-np.clip(scores, -20, 20)))

    def train(self, weights, client, rng, state):
        x, y = self.dataset()
        wrong = self.chances(weights, x) - y
        scaled = np.clip((x - self.mean) / self.deviation, -3, 3)
        weights["w"] -= (scaled.T @ wrong / len(y)).astype(np.float32)
        weights["b"] -= np.float32(wrong.mean())
        return weights, len(y), {"loss": float(np.abs(wrong).mean())}, {}

    def evaluate(self, weights):
        x, y = self.test()
        chances = self.chances(weights, x)
        loss = -np.log(np.where(y == 1, chances, 1 - chances)).mean()
        return {"loss": float(loss), "accuracy": float(((chances > 0.5) == y).mean())}
'''


def write_patients(folder: Path, seed: int, unit: float = 1.0, without_age: int = 0) -> None:
    """400 patients, of whom those with much creatinine are ill, and more rows without an age."""
    rng = np.random.default_rng(seed)
    rows = ["age,creatinine,outcome"]
    for number in range(400 + without_age):
        creatinine = rng.normal(1.0, 0.3)
        age = f"{rng.normal(60, 10):.0f}" if number < 400 else ""
        outcome = "ill" if creatinine + rng.normal(0, 0.05) > 1.0 else "well"
        rows.append(f"{age},{creatinine * unit:.3f},{outcome}")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "patients.csv").write_text("\n".join(rows) + "\n")
