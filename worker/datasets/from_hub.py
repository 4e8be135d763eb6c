"""The data sets that come from the Hugging Face hub: CIFAR-100, SVHN, CINIC-10 and FEMNIST.

The library ``datasets`` downloads them. Fluffle checks the numbers and sizes of the pictures, and
keeps them as arrays. With ``fluffle data fetch NAME --from FOLDER``, Fluffle reads a copy of the
data set's repository instead.

The pictures are not compared with hashes. CINIC-10 comes without its validation split, and SVHN
without ``extra``. A tenth of each FEMNIST writer's characters are test examples. With the partition
"natural", N clients are a fixed random sample of the writers.
"""

from collections.abc import Callable
from functools import partial

import numpy as np

from fluffle.worker.datasets.cifar10 import CIFAR10
from fluffle.worker.datasets.hub import HubSplit
from fluffle.worker.datasets.recipe import Arrays, Expected, Progress, Recipe, Source

#: One of this many characters of each writer is a test example, as in LEAF (arXiv 1812.01097).
_TEST_EVERY = 10


def _colour_photos(
    place: str, progress: Progress | None, *, x: str, y: str, config: str | None = None
) -> Arrays:
    arrays = {}
    for part in ("train", "test"):
        split = HubSplit(place, part, config)
        arrays[f"y_{part}"] = split.values(y).astype(np.uint8)
        arrays[f"x_{part}"] = split.pictures(x, "rgb", progress=progress)
    return arrays


def _characters(place: str, progress: Progress | None) -> Arrays:
    """The hub has only one split, with the writers in any order."""
    split = HubSplit(place, "train")
    writers, owners = np.unique(split.values("writer_id"), return_inverse=True)
    # A run with N clients takes the first N writers. Writers with similar names are from one group,
    # such as a school, so they are shuffled. RandomState gives the same numbers in every release.
    rng = np.random.RandomState(0)
    owners = rng.permutation(len(writers))[owners]
    order = np.lexsort((rng.permutation(len(owners)), owners))
    is_test = np.arange(len(order)) % _TEST_EVERY == _TEST_EVERY - 1
    whole: Arrays = {
        "y": split.values("character").astype(np.uint8),
        "x": split.pictures("image", "grayscale", progress=progress)[..., 0],
        "owner": owners.astype(np.uint16),
    }
    parts = {"train": order[~is_test], "test": order[is_test]}
    return {
        f"{field}_{part}": array[chosen]
        for part, chosen in parts.items()
        for field, array in whole.items()
    }


def _recipe(
    name: str,
    repository: str,
    summary: str,
    read: Callable[[str, Progress | None], Arrays],
    counts: dict[str, int],
    classes: tuple[str, ...],
    picture: tuple[int, ...] = (32, 32, 3),
    has_owners: bool = False,
) -> Recipe:
    """counts: the number of examples for "train" and for "test"."""
    arrays = {}
    for part, count in counts.items():
        arrays[f"x_{part}"] = Expected((count, *picture), None)
        arrays[f"y_{part}"] = Expected((count,), None)
        if has_owners:
            arrays[f"owner_{part}"] = Expected((count,), None, "uint16")
    source = Source(repository, lambda folder, progress: read(repository, progress))
    return Recipe(name, summary, arrays, (source,), classes, lambda path: read(str(path), None))


def _numbers(count: int) -> tuple[str, ...]:
    return tuple(map(str, range(count)))


#: Krizhevsky 2009, Learning Multiple Layers of Features from Tiny Images.
CIFAR100 = _recipe(
    "cifar100",
    "uoft-cs/cifar100",
    "colour photos: 50,000 training and 10,000 test images of 32 x 32, 100 classes, 184 MB",
    partial(_colour_photos, x="img", y="fine_label"),
    {"train": 50_000, "test": 10_000},
    _numbers(100),
)
#: Netzer et al. 2011, Reading Digits in Natural Images with Unsupervised Feature Learning.
SVHN = _recipe(
    "svhn",
    "ufldl-stanford/svhn",
    "house numbers: 73,257 training and 26,032 test images of 32 x 32, 10 classes, 305 MB",
    partial(_colour_photos, x="image", y="label", config="cropped_digits"),
    {"train": 73_257, "test": 26_032},
    _numbers(10),
)
#: Darlow et al. 2018, arXiv 1810.03505. Its 90,000 validation images are not used.
CINIC10 = _recipe(
    "cinic10",
    "flwrlabs/cinic10",
    "colour photos: 90,000 training and 90,000 test images of 32 x 32, 10 classes, 553 MB",
    partial(_colour_photos, x="image", y="label"),
    {"train": 90_000, "test": 90_000},
    CIFAR10.classes,
)
#: Caldas et al. 2018, arXiv 1812.01097.
FEMNIST = _recipe(
    "femnist",
    "flwrlabs/femnist",
    "3,597 writers: 732,850 training and 81,427 test characters of 28 x 28, 62 classes, 641 MB",
    _characters,
    {"train": 732_850, "test": 81_427},
    _numbers(62),
    picture=(28, 28),
    has_owners=True,
)
