"""Wearables: shoulder exercises of ten people, measured by a smartwatch.

Burns et al. 2018 (arXiv 1802.01489): each person did 7 exercises with each arm. Each of the 140
recordings has 20 repetitions. The copy comes from the wheel of seglearn, under its BSD licence.
"""

import io
import zipfile
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.worker.datasets.formats import read_pickled_arrays, wrap_read_errors
from fluffle.worker.datasets.packages import from_wheel
from fluffle.worker.datasets.recipe import Arrays, Recipe, expected_arrays

WHEEL = "seglearn==1.2.5"
#: The number of measurements in an example: two seconds at 50 Hz.
WINDOW = 100

_FILE = "seglearn/data/watch_dataset.npy"


def read_wheel(path: Path) -> Arrays:
    """Read the recordings from a wheel of seglearn; see ``windows``. Raises: Unavailable."""
    with wrap_read_errors(path.name), zipfile.ZipFile(path) as wheel:
        file = io.BytesIO(wheel.read(_FILE))
        np.lib.format.read_magic(file)
        np.lib.format.read_array_header_1_0(file)
        stored = read_pickled_arrays(file.read()).item()
        return windows(stored["X"], stored["y"], stored["subject"])


def windows(
    series: list[NDArray[Any]], exercises: NDArray[Any], people: NDArray[Any]
) -> dict[str, NDArray[Any]]:
    """Returns consecutive windows of WINDOW samples without overlap.

    ``series`` has recordings of shape (samples, 6): acceleration in g, then rotation in rad/s.
    The last 20% of each recording's windows are for the test. Samples after the last complete
    window are dropped.
    """
    parts = defaultdict[str, list[NDArray[Any]]](list)
    owners = np.unique(people, return_inverse=True)[1]
    for samples, exercise, owner in zip(series, exercises, owners, strict=True):
        count = len(samples) // WINDOW
        x = samples[: count * WINDOW].astype(np.float32).reshape(count, WINDOW, -1)
        train = count * 4 // 5
        parts["x_train"].append(x[:train])
        parts["x_test"].append(x[train:])
        parts["y_train"].append(np.full(train, exercise, np.uint8))
        parts["y_test"].append(np.full(count - train, exercise, np.uint8))
        parts["owner_train"].append(np.full(train, owner, np.uint8))
    return {field: np.concatenate(arrays) for field, arrays in parts.items()}


WEARABLES = Recipe(
    name="wearables",
    summary=(
        "shoulder exercises of 10 people: 1,841 training and 528 test windows of 2 s, 6 axes, 7 "
        "classes, 6 MB"
    ),
    arrays=expected_arrays("""
        60bcc080b37ee12dbe30aa0ca1de20cb2f6f587750c23dd630efb83346d9f931 x_train float32 1841x100x6
        2891bcbd1d8cb2fbc03a337a972baea5c05ccce53454a24bfc3d34a3a01dcd89 y_train uint8 1841
        8364ff617f535ba14ff9c4a3d0a4298cee9305b21b53c0fa13fcca7f61e219f5 x_test float32 528x100x6
        7bfcef5dbe97f814e8dbd79595d1a26f4a2a16a44694761239822f4e3932f871 y_test uint8 528
        d910c3534b0ac849faf0744df02844f12234e69d553abb6075f3a9208324e32d owner_train uint8 1841
    """),
    sources=(from_wheel(WHEEL, read_wheel),),
    classes=("PEN", "ABD", "FEL", "IR", "ER", "TRAP", "ROW"),
    opens=read_wheel,
)
