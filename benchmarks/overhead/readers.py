"""Fluffle's readers, splits and predictions, beside pandas, NumPy and Pillow."""

import hashlib
import sys
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from PIL import Image
from workload import ROUNDS, Drift, Sides, Weights, scaled, simulate

import fluffle as fl

sys.path.append(str(Path(__file__).parents[2]))
from tests.workbooks import save_workbook

NUMBERS = [*"abcdefgh"]
WARDS = ["east", "north", "south", "west"]
CODES = {ward: ward.upper() for ward in WARDS}


def visits(rows: int, seed: int = 0) -> pd.DataFrame:
    """Returns 8 measurements, a ward and a target. A patient has five visits on average."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(rng.uniform(1, 9, (rows, 8)).round(5), columns=NUMBERS)
    patients = rng.integers(max(1, rows // 5), size=rows)
    sites = np.take([f"site {number}" for number in range(20)], patients % 20)
    wards, y = rng.choice(WARDS, rows), rng.normal(size=rows).round(3)
    return table.assign(ward=wards, patient=patients, site=sites, y=y)


def encoded(table: pd.DataFrame) -> np.ndarray:
    return pd.get_dummies(table[[*NUMBERS, "ward"]]).to_numpy(np.float32)


def _table(file: str, ours: Any, theirs: Any) -> Sides:
    """Both sides encode the ward, and number the sites."""

    def plain() -> float:
        table = theirs(file)
        return encoded(table).mean(dtype=float) + len(pd.factorize(table["site"])[1])

    def read() -> float:
        features = [*NUMBERS, "ward"]
        data = ours(file, target="y", client="site", features=features, categories=["ward"])
        return data.x.mean(dtype=float) + len(data.clients)

    return read, plain


def csv_file(scale: float) -> Sides:
    """A CSV file has 200,000 rows."""
    visits(scaled(200_000, scale, 200)).to_csv("visits.csv", index=False)
    return _table("visits.csv", fl.read_csv, pd.read_csv)


def csv_export(scale: float) -> Sides:
    """A CSV file of 200,000 rows has semicolons, decimal commas, and -9 for missing numbers."""
    table = visits(scaled(200_000, scale, 200))[[*NUMBERS, "y"]]
    table.loc[::10, NUMBERS] = -9
    table.to_csv("visits.csv", sep=";", decimal=",", index=False)

    def read() -> float:
        return fl.read_csv("visits.csv", target="y", missing=[-9], fill=0).x.mean(dtype=float)

    def plain() -> float:
        found = pd.read_csv("visits.csv", sep=";", decimal=",", na_values=[-9])
        return found[NUMBERS].fillna(0).to_numpy(np.float32).mean(dtype=float)

    return read, plain


def parquet(scale: float) -> Sides:
    """A Parquet file has 200,000 rows."""
    visits(scaled(200_000, scale, 200)).to_parquet("visits.parquet")
    return _table("visits.parquet", fl.read_parquet, pd.read_parquet)


def excel(scale: float) -> Sides:
    """A workbook has 10,000 rows. Both sides use calamine."""
    table = visits(scaled(10_000, scale, 200))
    save_workbook(Path("visits.xlsx"), Visits=[[*table], *table.to_numpy().tolist()])
    return _table("visits.xlsx", fl.read_csv, lambda file: pd.read_excel(file, engine="calamine"))


def csv_folder(scale: float) -> Sides:
    """A folder has 1,000 CSV files, each with 200 rows of 9 numbers."""
    Path("sites").mkdir()
    rows = visits(400)[[*NUMBERS, "y"]].to_csv(index=False).splitlines(keepends=True)
    for site in range(scaled(1000, scale)):
        own = np.random.default_rng(site).choice(rows[1:], 200, replace=False)
        Path("sites", f"{site}.csv").write_text("".join([rows[0], *own]))

    def plain() -> float:
        table = pd.concat(map(pd.read_csv, Path("sites").iterdir()))
        return table[NUMBERS].to_numpy(np.float32).mean(dtype=float)

    return lambda: fl.read_csv("sites", target="y").x.mean(dtype=float), plain


def group_split(scale: float) -> Sides:
    """A million rows that were read with ``group=`` are split. Both sides hold out the same rows,
    for which they need a SHA-256 hash of each patient.
    """
    table = visits(scaled(1_000_000, scale, 200))
    data = fl.read_frame(table, target="y", features=NUMBERS, group="patient")
    x, y = table[NUMBERS].to_numpy(np.float32), table["y"].to_numpy(np.float32)

    def plain() -> float:
        patient_of, patients = pd.factorize(table["patient"])
        lots = [hashlib.sha256(b"0:%d" % one).digest()[0] for one in patients.tolist()]
        is_test = (np.array(lots) < 256 / 4)[patient_of]
        _, (_, held_out) = [(x[rows], y[rows]) for rows in (~is_test, is_test)]
        return held_out.sum(dtype=float)

    return lambda: data.split(test=0.25)[1].y.sum(dtype=float), plain


def images(scale: float) -> Sides:
    """1,000 JPEG files of 256 x 256 pixels are scaled to 64 x 64."""
    rng = np.random.default_rng(0)
    for number in range(scaled(1000, scale, 4)):
        file = Path("photos", f"class {number % 2}", f"{number}.jpg")
        file.parent.mkdir(parents=True, exist_ok=True)
        blots = Image.fromarray(rng.integers(256, size=(8, 8, 3), dtype=np.uint8))
        blots.resize((256, 256)).save(file)

    def plain() -> float:
        files = Path("photos").glob("*/*.jpg")
        return np.stack([Image.open(file).resize((64, 64)) for file in files]).size

    return lambda: fl.read_images("photos", size=(64, 64)).x.size, plain


def npz_folder(scale: float) -> Sides:
    """A folder has 200 .npz files, each with 300 pictures of 28 x 28 pixels."""
    Path("sites").mkdir()
    rng = np.random.default_rng(0)
    for site in range(scaled(200, scale)):
        x = rng.integers(256, size=(300, 28, 28), dtype=np.uint8)
        np.savez(f"sites/{site}.npz", x=x, y=rng.integers(10, size=300))

    def plain() -> float:
        pairs = [(one["x"], one["y"]) for one in map(np.load, Path("sites").iterdir())]
        x, _ = map(np.concatenate, zip(*pairs, strict=True))
        return x.size

    return lambda: fl.read_npz("sites").x.size, plain


class Mapped(Drift):
    @cached_property
    def table(self) -> pd.DataFrame:
        return fl.StudyTable(self).read_frames()["north"]

    def evaluate(self, weights: Weights) -> dict[str, float]:
        return {"loss": float(self.table["a"].mean())}


class MappedByHand(Mapped):
    @cached_property
    def table(self) -> pd.DataFrame:
        own = pd.read_csv("sites/north.csv")
        return own.assign(a=own["grams"] / 1000, ward=own["ward"].map(CODES))


def mapping(scale: float) -> Sides:
    """A run of one version converts a site's 200,000 rows: by its mapping, or with pandas."""
    Path("sites").mkdir()
    table = visits(scaled(200_000, scale, 200))
    table.assign(a=table["a"] * 1000).rename(columns={"a": "grams"}).to_csv("sites/north.csv")
    codes = ", ".join(f"{own} = {word!r}" for own, word in CODES.items())
    lines = 'a = { name = "grams", divide_by = 1000 }', f"ward = {{ codes = {{ {codes} }} }}"
    Path("sites/north.toml").write_text("\n".join(["[columns]", *lines]))
    columns = [
        *({"name": name, "range": [0, 10]} for name in NUMBERS),
        {"name": "ward", "categories": [*CODES.values()]},
        {"name": "patient", "role": "group"},
        {"name": "y", "role": "target", "range": [-10, 10]},
    ]
    keys = {"clients": 1, "versions": 1, "data": "sites", **ROUNDS}
    return (
        lambda: simulate(Mapped, columns=columns, **keys).loss,
        lambda: simulate(MappedByHand, **keys).loss,
    )


class Linear(Drift):
    client_indices = fl.ArrayTask.client_indices

    def dataset(self) -> Any:
        table = visits(200)[[*NUMBERS, "ward", "y"]]
        return fl.read_frame(table, target="y", categories=["ward"]).examples

    def predict(self, weights: Weights, x: np.ndarray) -> np.ndarray:
        return x @ weights["t0"][: x.shape[1]]


def predict(scale: float) -> Sides:
    """A run's linear model predicts a data frame of 200,000 rows."""
    run = simulate(Linear, "run", clients=2, versions=1, **ROUNDS)
    table = visits(scaled(200_000, scale, 200), seed=1)
    plain = partial(Linear().predict, dict(run.model))
    return lambda: run.predict(table).mean(), lambda: plain(encoded(table)).mean()


JOBS = (
    *(csv_file, csv_export, csv_folder, parquet, excel, group_split, mapping),
    *(images, npz_folder, predict),
)
