"""CIFAR-10: 60,000 colour images of 32 x 32 pixels (Krizhevsky 2009).

No package index has this data set. Fluffle reads CIFAR-10 from Keras's folder or website, or from a
file of the user (``fluffle data fetch cifar10 --from cifar-10-python.tar.gz``). The data set's
author states no licence.
"""

import hashlib
import tarfile
from pathlib import Path

import numpy as np

from fluffle.worker.datasets.formats import read_pickled_arrays, wrap_read_errors
from fluffle.worker.datasets.packages import download, keras_folder
from fluffle.worker.datasets.recipe import Arrays, Expected, Progress, Recipe, Source, Unavailable

#: The file that keras.datasets.cifar10 downloads.
KERAS_URL = "https://www.cs.toronto.edu/~kriz/cifar-10-python.tar.gz"
#: The published MD5 sums of the batches. Fluffle checks these sums for every source.
BATCHES = {
    "data_batch_1": "c99cafc152244af753f735de768cd75f",
    "data_batch_2": "d4bba439e000b95fd0a9bffe97cbabec",
    "data_batch_3": "54ebc095f3ab1f0389bbae665268c751",
    "data_batch_4": "634d18415352ddfa80567beed471001a",
    "data_batch_5": "482c414d41f54cd18b22e5b47cb7c3cb",
    "test_batch": "40351d587109b95175f43aff81a1287e",
}
_INSIDE = "cifar-10-batches-py"


def from_keras_folder(folder: Path, progress: Progress) -> Arrays:
    """Read the data from Keras's folder. Keras 3 stores the data one folder deeper."""
    outer = keras_folder() / f"{_INSIDE}-target"
    return read_path(outer if outer.is_dir() else keras_folder() / _INSIDE)


def read_path(path: Path) -> Arrays:
    """Read the archive, or the batches in this folder or in its subfolder. Raises: Unavailable."""
    if not path.exists():
        raise Unavailable(f"{path} does not exist")
    with wrap_read_errors(path):
        if path.is_dir():
            inner = path / _INSIDE
            batches = inner if inner.is_dir() else path
            return _arrays({name: (batches / name).read_bytes() for name in BATCHES})
        with tarfile.open(path) as archive:
            files = {name: archive.extractfile(f"{_INSIDE}/{name}") for name in BATCHES}
            return _arrays({name: file.read() if file else b"" for name, file in files.items()})


def _arrays(batches: dict[str, bytes]) -> Arrays:
    for name, data in batches.items():
        if hashlib.md5(data, usedforsecurity=False).hexdigest() != BATCHES[name]:
            raise Unavailable(f"{name} has the wrong MD5 sum")
    read = [read_pickled_arrays(data, "bytes") for data in batches.values()]
    # Each image is stored as a red, a green and a blue plane.
    x = [b[b"data"].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1) for b in read]
    y = [np.array(b[b"labels"], np.uint8) for b in read]
    return {
        "x_train": np.ascontiguousarray(np.concatenate(x[:-1])),
        "y_train": np.concatenate(y[:-1]),
        "x_test": np.ascontiguousarray(x[-1]),
        "y_test": y[-1],
    }


CIFAR10 = Recipe(
    name="cifar10",
    summary="colour photos: 50,000 training and 10,000 test images of 32 x 32, 10 classes, 184 MB",
    arrays={
        "x_train": Expected((50_000, 32, 32, 3), None),
        "y_train": Expected((50_000,), None),
        "x_test": Expected((10_000, 32, 32, 3), None),
        "y_test": Expected((10_000,), None),
    },
    sources=(
        Source("the Keras folder", from_keras_folder),
        Source(
            "keras.datasets",
            lambda folder, progress: read_path(
                download(KERAS_URL, folder / "cifar-10-python.tar.gz", progress)
            ),
        ),
    ),
    classes=(
        "airplane",
        "automobile",
        "bird",
        "cat",
        "deer",
        "dog",
        "frog",
        "horse",
        "ship",
        "truck",
    ),
    opens=read_path,
)
