"""A table of invented patients, and its encoding by pandas."""

from typing import Any

import numpy as np
import pandas as pd

ALL: dict[str, Any] = {
    "categories": ["sex", "pain"],
    "fill": "mean",
    "mark_missing": True,
    "standardize": True,
}
INPUTS = ("age", "age is missing", "weight", "sex=f", "sex=m", "pain=1", "pain=2", "pain=10")


def patients(seed: int = 0, count: int = 60) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    age = rng.normal(60, 10, count).round(1)
    age[::5] = np.nan
    sex = rng.choice(["m", "f"], count)
    weight = rng.normal(80, 9, count).round(2)
    pain = rng.choice([10, 2, 1], count)
    ill = (sex == "m").astype(int)
    ill[::7] = 1
    return pd.DataFrame({"age": age, "weight": weight, "sex": sex, "pain": pain, "ill": ill})


def by_pandas(frame: pd.DataFrame, train: pd.DataFrame) -> np.ndarray:
    numbers = train[["age", "weight"]]
    scaled = (frame[numbers.columns].fillna(numbers.mean()) - numbers.mean()) / numbers.std(ddof=0)
    words = pd.get_dummies(frame[["sex", "pain"]], columns=["sex", "pain"], prefix_sep="=")
    inputs = pd.concat([scaled, words, frame["age"].isna().rename("age is missing")], axis=1)
    return inputs.reindex(columns=INPUTS, fill_value=0).to_numpy(float)
