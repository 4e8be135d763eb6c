"""Commands from the start of their process, beside scripts that read the run's ledger."""

import shutil
import subprocess
import sys
from pathlib import Path

from workload import ROUNDS, Drift, Sides, scaled, simulate

_VERSIONS = """
import sqlite3, numpy
def versions(run="run"):
    return sqlite3.connect(f"{run}/ledger.sqlite").execute("select * from versions").fetchall()
"""


def _sides(command: str, script: str, files: str = "out/*") -> Sides:
    """Each side must succeed, and returns how many of these files it has written."""

    def call(*words: str) -> float:
        subprocess.run([sys.executable, *words], check=True, stdout=subprocess.DEVNULL)
        return len([*Path().glob(files)])

    return lambda: call("-m", "fluffle", *command.split()), lambda: call("-c", script)


def _finish_run(scale: float, versions: int = 100, size: int = 100) -> None:
    keys = {"every_updates": 10, "parameters": {"size": size}, **ROUNDS}
    simulate(Drift, "run", clients=10, versions=scaled(versions, scale), **keys)


def usage(scale: float) -> Sides:
    """``fluffle --help``, beside the help of a Typer program with one command."""
    script = "import sys, typer; sys.argv[1:] = ['--help']; typer.run(lambda: None)"
    return _sides("--help", script)


def status(scale: float) -> Sides:
    """``fluffle status`` for a run of 1,000 updates."""
    _finish_run(scale)
    return _sides("status run", f"{_VERSIONS}print(versions()[-1])")


def verify(scale: float) -> Sides:
    """``fluffle verify`` for a run of 1,000 updates. The script checks SQLite, and hashes files."""
    _finish_run(scale)
    script = """
import hashlib, pathlib
print(sqlite3.connect("run/ledger.sqlite").execute("pragma integrity_check").fetchall())
print([hashlib.sha256(f.read_bytes()) for f in pathlib.Path("run").rglob("*") if f.is_file()])
"""
    return _sides("verify run", _VERSIONS + script)


def export(scale: float) -> Sides:
    """``fluffle export`` writes a model of 10 MB as .npz. The script copies one with NumPy."""
    _finish_run(1, versions=2, size=scaled(1_250_000, scale))
    shutil.copy(next(Path("run").glob("*.npz")), "model.npz")
    script = "import numpy, os; os.mkdir('out'); numpy.savez('out/m', **numpy.load('model.npz'))"
    return _sides("export run --out out/m.npz", script)


def results(scale: float) -> Sides:
    """``fluffle results`` compares 20 runs of 100 updates."""
    for seed in range(scaled(20, scale)):
        simulate(Drift, f"runs/{seed}", clients=10, versions=10, seed=seed, **ROUNDS)
    script = "import glob; print([versions(run)[-1] for run in glob.glob('runs/*')])"
    return _sides("results runs", _VERSIONS + script)


def report(scale: float) -> Sides:
    """``fluffle report`` for a run of 300 updates. Matplotlib saves as many figures."""
    _finish_run(scale, versions=30)
    ours = _sides("report run --out out", "", "out/*.svg")[0]
    script = f"""
import os
from matplotlib.figure import Figure
os.mkdir("out")
for name in range({ours():.0f}):
    figure = Figure(layout="constrained")
    figure.add_subplot(xlabel="version", ylabel="value").plot([row[0] for row in versions()])
    for ending in ("svg", "pdf"):
        figure.savefig(f"out/{{name}}.{{ending}}")
"""
    return _sides("report run --out out", _VERSIONS + script, "out/*.svg")


JOBS = (usage, status, verify, export, results, report)
