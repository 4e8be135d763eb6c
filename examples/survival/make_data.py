"""Invents the patients of three hospitals for cox.py: python make_data.py FOLDER"""

import sys
from pathlib import Path

import numpy as np

#: For each hospital: its patients in a file, their mean age, and their usual days to live.
HOSPITALS = {"north": (400, 60, 1500), "south": (150, 72, 600), "west": (60, 66, 900)}
#: For 10 years, for 0.25 mg/dl of creatinine, and for the treatment.
HAZARD_RATIOS = [1.6, 1.3, 0.6]

rng = np.random.default_rng(1)
folder = Path(sys.argv[1])
folder.mkdir(parents=True, exist_ok=True)
for file in ("train.csv", "held-out.csv"):
    lines = ["hospital,age,creatinine,treated,days,died"]
    for hospital, (count, mean_age, usual_days) in HOSPITALS.items():
        for _ in range(count):
            age = rng.normal(mean_age, 10)
            creatinine = rng.normal(1.1, 0.25)
            treated = rng.integers(2)
            steps = [(age - 65) / 10, (creatinine - 1.1) / 0.25, treated]
            death = rng.exponential(usual_days / np.exp(np.log(HAZARD_RATIOS) @ steps))
            last_seen = rng.uniform(100, 2000)
            outcome = f"{np.ceil(min(death, last_seen)):.0f},{int(death <= last_seen)}"
            lines.append(f"{hospital},{age:.0f},{creatinine:.2f},{treated},{outcome}")
    (folder / file).write_text("\n".join(lines) + "\n")
