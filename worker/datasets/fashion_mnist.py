"""Fashion-MNIST: 70,000 images of clothes, 28 x 28 (Xiao, Rasul, Vollgraf, arXiv 1708.07747).

Fashion-MNIST has the format of MNIST, but is harder to learn. MIT licence.
"""

import gzip
from pathlib import Path

from fluffle.worker.datasets.formats import IDX_FILES, read_idx, wrap_read_errors
from fluffle.worker.datasets.packages import apt_download, download, keras_folder
from fluffle.worker.datasets.recipe import (
    Arrays,
    Progress,
    Recipe,
    Source,
    Unavailable,
    expected_arrays,
)

#: The URL from which keras.datasets.fashion_mnist downloads its four files.
KERAS_URL = "https://storage.googleapis.com/tensorflow/tf-keras-datasets/"
DEBIAN_PACKAGE = "dataset-fashion-mnist"
#: The folder where the Debian package installs these files.
INSTALLED = Path("/usr/share/datasets/fashion-mnist")


def from_keras_site(folder: Path, progress: Progress) -> Arrays:
    """Download the data as Keras does. Without a network, this fails within seconds."""
    for name in IDX_FILES.values():
        download(f"{KERAS_URL}{name}.gz", folder / f"{name}.gz", progress)
    return read_folder(folder)


def from_debian(folder: Path, progress: Progress) -> Arrays:
    """Read the data from a Debian package, which is unpacked, but not installed."""
    files = apt_download(DEBIAN_PACKAGE, folder, progress)
    return read_folder(files / INSTALLED.relative_to("/"))


def read_folder(folder: Path) -> Arrays:
    """Read the four gzipped idx files. Raises: Unavailable."""
    if not folder.is_dir():
        raise Unavailable(f"{folder} does not exist")
    with wrap_read_errors(folder):
        return {
            field: read_idx(gzip.decompress((folder / f"{name}.gz").read_bytes()))
            for field, name in IDX_FILES.items()
        }


FASHION_MNIST = Recipe(
    name="fashion-mnist",
    summary="clothes: 60,000 training and 10,000 test images of 28 x 28, 10 classes, 55 MB",
    arrays=expected_arrays("""
        2e487a6c89124f78f2d7521542223cafe96f7123c3ca13d447772ac6ecbb3012 x_train uint8 60000x28x28
        657fbd221bfc9f4198cc14b5619cc33ec57c58dd0e47af4d99d6650759e869a7 y_train uint8 60000
        c867c93ff95360594e8ec3287995350b824dd110b11595c0e13d5423f621867a x_test uint8 10000x28x28
        3d0e6c6ea990b53b6f8f500a41cac93881d981b315f84578b7d915342ade01e9 y_test uint8 10000
    """),
    sources=(
        Source("the Keras folder", lambda *_: read_folder(keras_folder() / "fashion-mnist")),
        Source(f"Debian package {DEBIAN_PACKAGE}, installed", lambda *_: read_folder(INSTALLED)),
        Source("keras.datasets", from_keras_site),
        Source(f"Debian package {DEBIAN_PACKAGE}", from_debian),
    ),
    classes=(
        "T-shirt/top",
        "trouser",
        "pullover",
        "dress",
        "coat",
        "sandal",
        "shirt",
        "sneaker",
        "bag",
        "ankle boot",
    ),
    opens=read_folder,
)
