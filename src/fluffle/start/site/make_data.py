"""Invents the tables north.csv and south.csv. Real sites do not need this file."""

import csv
from pathlib import Path

import numpy as np

#: For each site: its columns, its codes for the sex, and the factor of its creatinine.
EXPORTS = {
    "north": (["patient", "age", "sex", "creatinine", "readmitted"], ["m", "f"], 1),
    "south": (["patient", "Alter", "Geschlecht", "Kreatinin", "readmitted"], [1, 2], 88.4),
}

rng = np.random.default_rng(0)
for site, (columns, sexes, factor) in EXPORTS.items():
    with Path(__file__).with_name(f"{site}.csv").open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(columns)
        for patient in range(400):
            age = rng.integers(30, 95)
            creatinine = rng.uniform(0.5, 2.5)
            risk = (age - 65) / 10 + 3 * (creatinine - 1.5) + rng.logistic()
            measured = round(factor * creatinine, 2) if rng.random() < 0.9 else ""
            table.writerow([patient, age, rng.choice(sexes), measured, "yes" if risk > 0 else "no"])
