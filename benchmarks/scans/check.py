"""Measures the time and the memory of a site's check, beside nibabel reading the same files."""

import multiprocessing
import os
import re
import tempfile
import time
from pathlib import Path

import nibabel
import numpy as np

from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import DeclaredColumn
from fluffle.worker.files.scans.folder_check import match_folder

CASES = (
    (200, (128, 128, 64)),
    (2000, (128, 128, 64)),
    (20_000, (16, 16, 16)),
    (5, (512, 512, 400)),
)
COLUMNS = (
    DeclaredColumn(name="patient", role="group"),
    DeclaredColumn(name="image", file="volume"),
    DeclaredColumn(name="mask", role="target", file="mask", labels={"background": 0, "lesion": 1}),
)
PATHS = {name: {"path": f"{name}/{{patient}}.nii.gz"} for name in ("image", "mask")}


def write(folder: Path, patients: int, shape: tuple[int, ...]) -> None:
    image = np.random.default_rng(0).integers(0, 200, shape, np.int16)
    for name, voxels in {"image": image, "mask": (image < 2).astype(np.uint8)}.items():
        first = folder / name / "0.nii.gz"
        first.parent.mkdir()
        nibabel.save(nibabel.Nifti1Image(voxels, np.eye(4)), first)
        for number in range(1, patients):
            os.link(first, first.with_name(f"{number}.nii.gz"))


def measure(folder: Path, checks: bool) -> tuple[float, float]:
    """Returns the seconds, and the peak of the process's memory in MB."""
    began = time.process_time()
    if checks:
        fit = match_folder(folder, COLUMNS, TableMapping(columns=PATHS), lambda *_: None)
        assert len(fit.kept) == fit.rows
    else:
        for file in folder.glob("*/*"):
            np.asarray(nibabel.load(file).dataobj)
    (peak_kb,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return time.process_time() - began, int(peak_kb) * 1024 / 1e6


def main() -> None:
    print("| patients | voxels | time of the check ÷ nibabel | MB of the check | MB of nibabel |")
    print("| --- " * 5 + "|")
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        for patients, shape in CASES:
            with tempfile.TemporaryDirectory() as name:
                write(Path(name), patients, shape)
                ours, plain = (pool.apply(measure, (Path(name), one)) for one in (True, False))
            times = f"{ours[0] / plain[0]:.1f} ({ours[0]:.0f} s)"
            size = "×".join(map(str, shape))
            print(
                f"| {patients:,} | {size} | {times} | {ours[1]:.0f} | {plain[1]:.0f} |", flush=True
            )


if __name__ == "__main__":
    main()
