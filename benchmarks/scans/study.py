"""Runs the project of fluffle init --kind scans at three sites: as it is, and with one slow site.

It compares the tables with MONAI's evaluation of the exported models, and with a pooled plain loop.
"""

import json
import os
import runpy
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from monai.data import CacheDataset, DataLoader
from monai.inferers import sliding_window_inference
from monai.metrics import DiceMetric
from monai.utils import set_determinism
from safetensors.torch import load_model

import fluffle as fl

sys.path.insert(0, str(Path(__file__).parents[1]))
from private_sites import approved, call, enter_new_folder

SLOW = "south"
SITES = ("north", SLOW, "west")
RUNS = ("usual", "slow")


@contextmanager
def slowed(pid: int) -> Iterator[None]:
    """Inside this context, a site's training process stands still for four fifths of the time."""
    ended = threading.Event()

    def throttle() -> None:
        while not ended.wait(0.1):
            with suppress(psutil.NoSuchProcess), ExitStack() as stack:
                for child in psutil.Process(pid).children(recursive=True):
                    child.suspend()
                    stack.callback(child.resume)
                time.sleep(0.4)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def at_sites(stack: ExitStack) -> None:
    data = {one: [f"--data=data/{one}", f"--mapping=data/{one}.toml"] for one in SITES}
    proposal = ["experiment.toml", "--purpose=Find lesions.", "--trainings=100"]
    organiser, pids = approved(stack, Path.cwd(), proposal, data)
    print(call("statistics", "experiment.toml", *organiser))
    for run in RUNS:
        began = time.monotonic()
        with slowed(pids[SLOW]) if run == "slow" else nullcontext():
            print(call("aggregator", "experiment.toml", "--out", run, *organiser))
        print(call("study", "table", run, *organiser))
        print(f"The run and the table took {time.monotonic() - began:.0f} s.\n", flush=True)


class Plain:
    """The task's model and transforms, on the scans of all sites."""

    def __init__(self, layouts: dict[str, tuple[str, str]], patients: int) -> None:
        self.code = runpy.run_path("my_task.py")
        self.training: list[Any] = []
        self.tests: dict[str, list[Any]] = {}
        for site, (image, mask) in layouts.items():
            ids = np.array([f"{site[0]}{number:03}" for number in range(patients)])
            paths = {"image": f"data/{site}/{image}", "mask": f"data/{site}/{mask}"}
            train, test = (
                [{key: path.format(patient=one) for key, path in paths.items()} for one in part.y]
                for part in fl.ClientData(ids, ids, groups=ids).split(0.3, seed=42)
            )
            self.training += train
            self.tests[site] = [*DataLoader(CacheDataset(test, self.code["WHOLE"], progress=False))]

    def model(self) -> torch.nn.Module:
        return self.code["MyTask"].model(None)

    @torch.no_grad()
    def dice(self, model: torch.nn.Module) -> dict[str, float]:
        metrics = {name: DiceMetric() for name in (*SITES, "together")}
        for site, scans in self.tests.items():
            for scan in scans:
                logits = sliding_window_inference(
                    scan["image"], self.code["PATCH"], 4, model.eval()
                )
                for name in (site, "together"):
                    metrics[name](logits > 0, scan["mask"])
        return {name: metric.aggregate().item() for name, metric in metrics.items()}

    def pooled(self, seed: int, epochs: int) -> dict[str, float]:
        """Returns the results of the best epoch, as the table has those of the best version."""
        set_determinism(seed)
        model = self.model()
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs, 0.0005)
        crops = CacheDataset(self.training, self.code["CROPS"], progress=False)
        loader = DataLoader(crops, batch_size=2, shuffle=True)
        results = []
        for _ in range(epochs):
            for batch in loader:
                optimizer.zero_grad()
                self.code["MyTask"].loss(model.train()(batch["image"]), batch["mask"]).backward()
                optimizer.step()
            schedule.step()
            results.append(self.dice(model))
        return max(results, key=lambda one: one["together"])


def compare(plain: Plain) -> None:
    rows = {}
    for run in RUNS:
        table = json.loads(call("study", "table", run, "--format=json"))
        rows[f"{run}: the table"] = {line["site"]: line["value"] for line in table}
        call("export", run, "--version=best", "--format=safetensors", f"--out={run}.safetensors")
        model = plain.model()
        load_model(model, f"{run}.safetensors")
        rows[f"{run}: MONAI on the exported model"] = plain.dice(model)
    rows["a pooled plain loop"] = plain.pooled(seed=42, epochs=20)
    print(f"| | {' | '.join(SITES)} | together |\n{'| --- ' * 5}|")
    for name, values in rows.items():
        print(f"| {name} | {' | '.join(f'{value:.4f}' for value in values.values())} |")


def main() -> None:
    enter_new_folder(__doc__)
    call("init", "project", "--kind=scans")
    os.chdir("project")
    data = runpy.run_path("make_data.py")
    with ExitStack() as stack:
        at_sites(stack)
    torch.set_num_threads(1)
    compare(Plain(data["LAYOUTS"], data["PATIENTS"]))


if __name__ == "__main__":
    main()
