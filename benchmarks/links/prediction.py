"""Predicts a run of Fluffle on steady links with the virtual clock."""

import os
import subprocess
import sys
from itertools import count
from pathlib import Path

import workload
from federation import ENVIRONMENT
from network import LINKS
from programs import Fluffle

from fluffle.aggregator.ledger.facts.history import history
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.worker.devices.random_numbers import generator


def predict(program: Fluffle, folder: Path) -> workload.Reached | None:
    """Returns the first version with the target accuracy."""
    folder.mkdir()
    recipe, _ = workload.settings(folder.parent)
    rows = [f"0,{one.round_trip_s / 2},{one.bytes_a_second},{one.bytes_a_second}" for one in LINKS]
    columns = "seconds_per_example,latency_s,download_bytes_per_s,upload_bytes_per_s"
    (folder / "links.csv").write_text("\n".join([columns, *rows]))
    pace = 'mode = "cohort"' if "fedavg" in program.argument else "once_per_version = true"
    keys = f"""
        experiment.seed = {_seed()}
        experiment.versions = {workload.ROUNDS}
        experiment.target_accuracy = {recipe.target}
        task.clients = {workload.SITES}
        task.parameters.is_simulated = true
        evaluation.every_updates = 1
        participation.{pace}
        devices = {{ hardware = "links.csv", delay = "constant", delay_s = {workload.TRAINING_S} }}
    """
    program.write_experiment(folder, keys)
    command = [sys.executable, "-m", "fluffle", "run", "run.toml", "--clock=virtual", "--out=run"]
    environment = os.environ | ENVIRONMENT | {"LINKS_FOLDER": str(folder)}
    subprocess.run(command, cwd=folder, env=environment, stdout=sys.stderr, check=True)
    with open_ledger(folder / "run") as ledger:
        versions = history(ledger)
    size = 0
    for row in versions:
        size += row["bytes_down"] + row["bytes_up"]
        if row.get("accuracy", 0) >= recipe.target:
            return workload.Reached(row["time_s"], size, row["version"])
    return None


def _seed() -> int:
    """Each client draws a row of the hardware. Returns a seed with which each draws its own."""
    sites = range(workload.SITES)
    return next(
        seed
        for seed in count()
        if all(generator("hardware", seed, site).integers(len(LINKS)) == site for site in sites)
    )
