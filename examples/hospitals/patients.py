"""Reads a hospital's table of patients. All hospitals must encode it in the same way."""

from fluffle import read_csv

CLASSES = ["no", "yes"]
#: The number of the model's inputs, as fluffle statistics prints it.
INPUTS = 11


def read_patients(file, target):
    return read_csv(
        file,
        target=target,
        group="patient",
        classes=CLASSES,
        features=["age", "sex", "smoker", "creatinine", "bmi", "glucose"],
        # Replace the next four lines by those that fluffle statistics prints.
        categories=["sex", "smoker"],
        fill="mean",
        mark_missing=True,
        standardize=True,
    )
