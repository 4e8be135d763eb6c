"""Digits: 1,797 handwritten digits. Each has 8 x 8 pixels, with values from 0 to 16.

The digits (Alpaydin and Kaynak, UCI 1998) come with scikit-learn, under the BSD-3 licence, and are
enough for a first run.
"""

import gzip
import importlib.util
import io
import zipfile
from pathlib import Path

import numpy as np

from fluffle.worker.datasets.formats import wrap_read_errors
from fluffle.worker.datasets.packages import from_wheel
from fluffle.worker.datasets.recipe import (
    Arrays,
    Progress,
    Recipe,
    Source,
    Unavailable,
    expected_arrays,
)

WHEEL = "scikit-learn"
#: The number of digits for training. The file's last digits, by other people, are the test set.
TRAIN = 1437

_FILE = "sklearn/datasets/data/digits.csv.gz"


def from_installed(folder: Path, progress: Progress) -> Arrays:
    """Read the data from an installed scikit-learn, without importing it."""
    spec = importlib.util.find_spec("sklearn")
    if spec is None or spec.origin is None:
        raise Unavailable("scikit-learn is not installed")
    with wrap_read_errors("the digits"):
        return read_csv((Path(spec.origin).parents[1] / _FILE).read_bytes())


def read_wheel(path: Path) -> Arrays:
    """Read the digits from a wheel of scikit-learn. Raises: Unavailable."""
    with wrap_read_errors(path.name), zipfile.ZipFile(path) as wheel:
        return read_csv(wheel.read(_FILE))


def read_csv(packed: bytes) -> Arrays:
    """Read a compressed CSV file: each row has 64 pixels and the digit."""
    text = gzip.decompress(packed).decode()
    rows = np.loadtxt(io.StringIO(text), delimiter=",", ndmin=2).astype(np.uint8)
    x = rows[:, :64].reshape(-1, 8, 8)
    y = rows[:, -1]
    return {"x_train": x[:TRAIN], "y_train": y[:TRAIN], "x_test": x[TRAIN:], "y_test": y[TRAIN:]}


DIGITS = Recipe(
    name="digits",
    summary="handwritten digits: 1,437 training and 360 test images of 8 x 8, 10 classes, 0.1 MB",
    arrays=expected_arrays("""
        b284d50d1ff250076877f9fa076dc54f7a48937f997c4571de6cae27017f4f99 x_train uint8 1437x8x8
        00d355536cfe54c3c5aaa1bbc756008bcc5ba7030407f225954ebda1d1ca46c9 y_train uint8 1437
        cfff6ae4478611800cb91b9d2c5ae329e83dec33ba4d539ec56620f0182f6b56 x_test uint8 360x8x8
        7a7a9acee298b8862700d7c2a0341a0ee3744e1369c9107a26149f5d0e61b304 y_test uint8 360
    """),
    sources=(Source("scikit-learn, installed", from_installed), from_wheel(WHEEL, read_wheel)),
    classes=tuple("0123456789"),
    opens=read_wheel,
)
