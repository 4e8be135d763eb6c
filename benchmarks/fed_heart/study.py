"""Runs the study of docs/papers.md with four sites on a private RabbitMQ, and kills its sweep once.

One site is slow. The script then compares the tables with scikit-learn, statsmodels, SciPy and
pandas on the pooled rows, and with a simulation.
"""

import json
import shlex
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from scipy.special import logit
from scipy.stats import bootstrap
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import brier_score_loss, recall_score, roc_auc_score
from statsmodels.api import Logit, add_constant

import fluffle as fl
from fluffle.organiser.study_table.model_selection import choices_among
from fluffle.sweeps.results import run_folders

sys.path.insert(0, str(Path(__file__).parents[1]))
from private_sites import approved, call, enter_new_folder, running, wait_for

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/heart"
SITES = ("cleveland", "hungary", "long-beach", "switzerland")
STUDY = (str(EXAMPLE / "heart.toml"), "--grid", "learning_rate=0.03,0.3,1.0")
SIMULATED = ("residents=", "clients=3", "partition.kind=natural", "every_updates=3")


def at_sites(stack: ExitStack) -> None:
    data = {site: ["--data", f"data/{site}.csv"] for site in SITES}
    # While this file exists, Hungary's next process waits longer than a silent site may.
    busy = Path("busy").absolute()
    queue = ["sh", "-c", 'rm "$0" 2> /dev/null && sleep 150; exec "$@"', str(busy)]
    proposal = [*STUDY, "--purpose", "Find heart disease."]
    organiser, _ = approved(stack, EXAMPLE, proposal, data, {"hungary": shlex.join(queue)})
    busy.touch()
    sweep = ("sweep", *STUDY, "--out", "sites", *organiser)
    began = time.monotonic()
    with running("killed", *sweep):
        wait_for("sites/*0.3,fold=1,*/weights/*", 3)
    print(call(*sweep))
    busy.touch()
    print(call("study", "table", "sites", *organiser))
    print(f"The sweep and the table took {time.monotonic() - began:.0f} s.\n")


def scored_patients() -> pd.DataFrame:
    """Returns each patient's fold, and the scores of each fold's model and of scikit-learn."""
    rows = pd.concat(pd.read_csv(f"data/{site}.csv").assign(site=site) for site in SITES)
    rows = rows.reset_index(drop=True).assign(ill=lambda table: table.disease == "yes", fold=-1)
    trains = rows.site != SITES[-1]
    numbers = rows[["age", "thalch", "oldpeak"]]
    words = pd.get_dummies(rows[["sex", "cp", "exang"]], dummy_na=True)
    ids = fl.ClientData(rows.id.to_numpy(), rows.id.to_numpy(), groups=rows.id.to_numpy())
    (choice,) = choices_among(run_folders([Path("sites")]))
    for fold, version in enumerate(choice.versions):
        _, held_out = ids.split(seed=42, fold=fold, folds=5)
        rows.loc[trains & rows.id.isin(held_out.y), "fold"] = fold
        run = fl.load(version.folder)
        risks = [run.predict(f"data/{site}.csv", version="best") for site in SITES]
        rows[f"ours{fold}"] = np.concatenate(risks)
        known = trains & (rows.fold != fold)
        scaled = ((numbers - numbers[known].mean()) / numbers[known].std()).fillna(0)
        x = np.hstack([scaled, numbers.isna(), words])
        model = LogisticRegression().fit(x[known], rows.ill[known])
        rows[f"pooled{fold}"] = model.decision_function(x)
    # The validator measures the final model in place of each fold's.
    (final,) = fl.Sweep("sites").final_models
    scaled = ((numbers - numbers[trains].mean()) / numbers[trains].std()).fillna(0)
    x = np.hstack([scaled, numbers.isna(), words])
    pooled = LogisticRegression().fit(x[trains], rows.ill[trains]).decision_function(x[~trains])
    ours = final.predict(f"data/{SITES[-1]}.csv")
    for fold in range(5):
        rows.loc[~trains, f"ours{fold}"] = ours
        rows.loc[~trains, f"pooled{fold}"] = pooled
    return rows


def mean_auc(rows: pd.DataFrame, model: str) -> float:
    parts = {fold: rows[rows.fold.isin((fold, -1))] for fold in range(5)}
    aucs = [roc_auc_score(one.ill, one[f"{model}{fold}"]) for fold, one in parts.items()]
    return float(np.mean(aucs))


def interval(rows: pd.DataFrame) -> str:
    folds = rows.fold.to_numpy()
    ill = rows.ill.to_numpy()
    models = [rows[f"ours{fold}"].to_numpy() for fold in range(5)]

    def statistic(*drawn: Any) -> float:  # as mean_auc, but far quicker
        every = np.concatenate(drawn)
        aucs = []
        for fold, scores in enumerate(models):
            own = every[np.isin(folds[every], (fold, -1))]
            aucs.append(np.sign(scores[own[ill[own]], None] - scores[own[~ill[own]]]).mean())
        return float(np.mean(aucs) + 1) / 2

    strata = [*rows.groupby(["fold", "ill"]).indices.values()]
    found = bootstrap(strata, statistic, n_resamples=999, method="percentile", rng=0)
    return "{:.3f} to {:.3f}".format(*found.confidence_interval)


def main() -> None:
    enter_new_folder(__doc__)
    subprocess.check_call([sys.executable, EXAMPLE / "make_data.py", "data"])
    with ExitStack() as stack:
        at_sites(stack)
    call("sweep", *STUDY, *(f"--set={key}" for key in SIMULATED), "--data=data", "--out=simulated")
    compare()


def compare() -> None:
    ours, simulated = (
        {row["site"]: row for row in json.loads(call("study", "table", folder, "--format=json"))}
        for folder in ("sites", "simulated")
    )
    rows = scored_patients()
    patients = json.loads(Path("sites/study-figures/patients.json").read_text())
    differences = defaultdict(list)
    print("| | the table | the same models, by scikit-learn and SciPy | simulated | pooled |")
    print("| --- " * 5 + "|")
    for name in (*SITES[:-1], "together", SITES[-1]):
        own = rows[rows.fold >= 0 if name == "together" else rows.site == name]
        cells = (
            "{value:.3f} ({low:.3f} to {high:.3f})".format(**ours[name]),
            f"{mean_auc(own, 'ours'):.3f} ({interval(own)})",
            f"{simulated[name]['value']:.3f}",
            f"{mean_auc(own, 'pooled'):.3f}",
        )
        print(f"| {name} | {' | '.join(cells)} |")
        for figure, value in further_figures(own).items():
            differences[figure].append(abs(ours[name][figure] - value))
        for cell in patients:
            if cell["site"] == name and cell["column"]:
                compare_cell(cell, own[cell["column"]], differences)
    print("\n| figure | largest difference |\n| --- | --- |")
    for figure, found in differences.items():
        print(f"| {figure} | {max(found):.3f} |")


def further_figures(rows: pd.DataFrame) -> dict[str, float]:
    risks = np.choose(rows.fold.clip(0), [rows[f"ours{fold}"] for fold in range(5)])
    risks, ill = np.asarray(risks, float), rows.ill.to_numpy()
    return {
        "calibration_slope": Logit(ill, add_constant(logit(risks))).fit(disp=False).params[1],
        "observed_to_expected": ill.sum() / risks.sum(),
        "brier": brier_score_loss(ill, risks),
        "sensitivity": recall_score(ill, risks >= 0.5),
        "specificity": recall_score(~ill, risks < 0.5),
    }


def compare_cell(cell: dict[str, Any], values: pd.Series, differences: dict[str, list]) -> None:
    if cell["figure"] == "mean":
        errors = np.subtract((cell["mean"], cell["deviation"]), (values.mean(), values.std()))
        differences["means and deviations, in deviations"].append(abs(errors).max() / values.std())
        return
    word = cell["category"]
    count = (values.astype(str).str.lower() == word.lower() if word else values.isna()).sum()
    outside = max(0, cell["count_low"] - count, count - cell["count_high"])
    differences["counts, outside their range"].append(outside)


if __name__ == "__main__":
    main()
