"""Invents the patients of three hospitals for docs/studies.md: python make_data.py FOLDER

About one patient in ten is readmitted. The hospital "west" is small, and has creatinine in µmol/l
instead of mg/dl. West's corrected export is in the folder "west-corrected".
"""

import csv
import sys
from pathlib import Path

import numpy as np

UMOL_PER_MG = 88.4
#: For each folder: the seed of its patients, their number, and the factor of its creatinine.
EXPORTS = {
    "north": (1, 1500, 1),
    "south": (2, 1000, 1),
    "west": (3, 300, UMOL_PER_MG),
    "west-corrected": (3, 300, 1),
}


def patients(rng, count, factor):
    """Returns the columns of a table."""

    def outcome(log_odds):
        return np.where(log_odds + rng.logistic(size=count) > 0, "yes", "no")

    def with_gaps(values, share):
        return np.where(rng.random(count) < share, "", values.round(1).astype(str))

    age, creatinine, bmi, glucose = rng.normal(size=(4, count))
    smoker = rng.choice(["never", "former", "current"], count, p=[0.5, 0.3, 0.2])
    return {
        "patient": np.arange(count) + 1000,
        "age": np.round(65 + 12 * age).astype(int),
        "sex": rng.choice(["f", "m"], count),
        "smoker": smoker,
        "creatinine": np.round(factor * (1.1 + 0.25 * creatinine), 2),
        "bmi": with_gaps(27 + 4 * bmi, 0.15),
        "glucose": with_gaps(110 + 20 * glucose, 0.25),
        "readmitted": outcome(0.7 * age + creatinine + (smoker == "current") - 3),
        "diabetes": outcome(0.7 * bmi + 1.5 * glucose - 2.5),
    }


for name, (seed, count, factor) in EXPORTS.items():
    folder = Path(sys.argv[1], name)
    folder.mkdir(parents=True, exist_ok=True)
    table = patients(np.random.default_rng(seed), count, factor)
    with (folder / "patients.csv").open("w", newline="") as out:
        csv.writer(out).writerows([table, *zip(*table.values())])
