"""Data sets: Fluffle finds or downloads them, and reads them from a cache folder.

Fluffle looks for the data in the cache first, then in the folders of other tools, then on the
network, including package indexes. Fluffle checks every value, wherever the data come from.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path

from fluffle.plugins.registry import DATA_SET
from fluffle.schemas import UserError
from fluffle.worker.datasets import cache
from fluffle.worker.datasets.cifar10 import CIFAR10
from fluffle.worker.datasets.digits import DIGITS
from fluffle.worker.datasets.fashion_mnist import FASHION_MNIST
from fluffle.worker.datasets.fed_heart import FED_HEART
from fluffle.worker.datasets.from_hub import CIFAR100, CINIC10, FEMNIST, SVHN
from fluffle.worker.datasets.mnist import MNIST
from fluffle.worker.datasets.recipe import Arrays, Dataset, Expected, Progress, Recipe, Source
from fluffle.worker.datasets.shakespeare import SHAKESPEARE
from fluffle.worker.datasets.wearables import WEARABLES

__all__ = [
    "Arrays",
    "Dataset",
    "Expected",
    "Progress",
    "Recipe",
    "Source",
    "describe",
    "fetch",
    "fetched",
    "load",
    "recipe",
]

_ALL = (
    *(MNIST, FASHION_MNIST, DIGITS, FEMNIST, CIFAR10, CIFAR100, SVHN, CINIC10),
    *(SHAKESPEARE, WEARABLES, FED_HEART),
)
#: Fluffle's own data sets, by name.
RECIPES = {recipe.name: recipe for recipe in _ALL}
#: The folders that ``fetch`` has returned in this process. Hosts get a copy of them.
fetched: set[Path] = set()


def describe() -> list[tuple[Recipe, Path | None]]:
    """Returns the recipe of each data set, and its folder if the cache has the whole data set."""
    folders = [(recipe, cache.cache_folder() / recipe.name) for recipe in RECIPES.values()]
    return [(recipe, path if cache.is_complete(recipe, path) else None) for recipe, path in folders]


def recipe(name: str) -> Recipe:
    """Returns the data set's recipe: its sources and its exact contents."""
    found = DATA_SET.find(name, Path())
    if found is None:
        known = ", ".join(sorted(DATA_SET.names()))
        raise UserError(
            f"there is no data set {name!r}. Use one of {known}, or your own recipe, such as "
            "my_data.py:RECIPE."
        )
    if not isinstance(found, Recipe):
        raise UserError(f"the data set {name} is not a fluffle.worker.datasets.Recipe")
    return found


def fetch(name: str, progress: Progress | None = None, brought: Path | None = None) -> Path:
    """Returns the folder that contains the data set. If the cache does not have the data set, it is
    fetched first.

    progress: a function that is called with the name of the current action, the bytes so far, and
    the total bytes (None if unknown). brought: a file or folder in which the user already has the
    data. If ``brought`` is given, Fluffle uses no other source.
    """
    wanted = recipe(name)
    if brought is not None:
        opens = partial(wanted.opens, brought)
        wanted = replace(wanted, sources=(Source(str(brought), lambda *_: opens()),))
    folder = cache.ensure_cached(wanted, progress or (lambda *_: None))
    fetched.add(folder)
    return folder


def load(name: str, progress: Progress | None = None) -> Dataset:
    """Returns the data set. If the cache does not have the data set, it is fetched first. The
    arrays are read from disk only when a program uses them.
    """
    return cache.open_dataset(fetch(name, progress))
