"""Reads a ``DataLoader``'s public attributes. Each client then makes such batches itself."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from fluffle.base.global_random import has_torch
from fluffle.base.logs import WarnOnce, default_logging
from fluffle.schemas import UserError
from fluffle.worker.data.concatenation import warn_if_pair
from fluffle.worker.tasks.torch.labels import is_of_hugging_face

_say = WarnOnce(logging.getLogger(__name__), logging.INFO)
#: The collators that Fluffle calls, by their id and the hash of each state that was compared.
_states: WeakValueDictionary[tuple[int, int], Any] = WeakValueDictionary()


class Loader(NamedTuple):
    """How a ``DataLoader`` makes its batches."""

    batch_size: int
    collate_fn: Any
    drop_last: bool
    #: None: the loader takes each example once.
    sampler: Any
    in_order: bool


def unwrap_loaders(data: Any, source: str, compared: bool = False) -> tuple[Any, Loader | None]:
    """Returns the data with data sets in the place of loaders, and what the loaders say.
    source: the data's name in errors. compared: whether the collators are known to be equal.
    """
    if not has_torch():
        return data, None
    from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

    if isinstance(data, DataLoader):
        return _unwrap_loader(data, source)
    if not isinstance(data, list):  # an own collate may take items that hold data sets
        refuse_nested(data, source)
    parts = _entries(data)
    if not any(isinstance(one, DataLoader) for one in parts):
        return data, None
    datasets, loaders = zip(*(unwrap_loaders(one, source) for one in parts), strict=True)
    names = [*data] if isinstance(data, Mapping) else range(len(data))
    for name, loader in zip(names, loaders, strict=True):
        if lacking := _loader_mismatch(loader, loaders[0], compared):
            remedy = (
                "Or pass their data sets, and any collate_fn as collate=. Then set "
                "training.batch_size (in fl.run: batch_size=), which the loaders no longer decide"
            )
            # The data set of a loader with a sampler may have the examples of all clients.
            samplers = (type(one.sampler) for one in parts if isinstance(one, DataLoader))
            if {*samplers} - {RandomSampler, SequentialSampler}:
                remedy = (
                    "If a sampler picks a client's examples, use Subset(dataset, list(sampler)) "
                    "in its DataLoader"
                )
            raise UserError(f"{source}[{name!r}]: all clients need {lacking}. {remedy}.")
    warn_if_pair(data, source)
    return dict(zip(names, datasets, strict=True)), loaders[0]


def _entries(data: Any) -> Sequence[Any]:
    if isinstance(data, Mapping):
        return [*data.values()]
    return data if isinstance(data, list | tuple) else ()


def refuse_nested(data: Any, source: str) -> None:
    """Raises: UserError if the first client has several splits, which would be read as an item."""
    from torch.utils.data import DataLoader, Dataset

    for one in _entries(next(iter(_entries(data)), None))[:1]:
        is_dataset = isinstance(one, Dataset) or is_of_hugging_face(one)
        # In a dict of clients, the data sets of one client are joined.
        if isinstance(one, DataLoader) or (is_dataset and not isinstance(data, Mapping)):
            raise UserError(
                f"{source} has several data sets or loaders for one client. Choose one for each "
                "client, as in splits['train'] or loaders[0]."
            )


def _loader_mismatch(loader: Loader | None, first: Loader, compared: bool) -> str | None:
    """Returns what a client's loader needs, so that the first client's loader can stand for it."""
    if loader is None:
        return "a DataLoader, if one of them has one"
    if loader.sampler is not None:
        return "a DataLoader without a sampler"
    if compared:
        loader = loader._replace(collate_fn=first.collate_fn)
    pairs = zip(Loader._fields, loader, first, strict=True)
    differing = [name.replace("in_order", "shuffle") for name, a, b in pairs if not _is_same(a, b)]
    return f"a DataLoader with the same {' and '.join(differing)}" if differing else None


def _is_same(first: Any, second: Any) -> bool:
    """Two collators without ``__eq__`` are the same if they have the same code and values.

    Fluffle calls only the second. A call may change it, as it changes a tokenizer, so its values at
    earlier comparisons count too.
    """
    import cloudpickle

    with suppress(Exception):  # tensors among their members have no truth value
        if first is second or first == second:
            return True
    with suppress(Exception):  # not everything can be pickled
        if callable(first):
            wanted, state = (hash(cloudpickle.dumps(one)) for one in (first, second))
            if wanted == state:
                with suppress(TypeError):  # not everything has weak references
                    _states[id(second), state] = second
            return wanted == state or (id(second), wanted) in _states
    return False


def _unwrap_loader(loader: Any, source: str) -> tuple[Any, Loader]:
    from torch.utils import data

    dataset, sampler = loader.dataset, loader.sampler
    hidden = {
        "a batch_sampler, or without a batch_size": loader.batch_size is None,
        "its own __iter__": type(loader).__iter__ is not data.DataLoader.__iter__,
    }
    if cause := next((text for text, has in hidden.items() if has), None):
        raise UserError(
            f"{source} is a DataLoader with {cause}, but each client makes its own batches. Pass "
            "DataLoader(dataset, batch_size), with a sampler or a collate_fn if you need them."
        )
    # MONAI's loader adds a function that seeds the transforms, which Fluffle does too.
    is_of_monai = getattr(loader.worker_init_fn, "__module__", None) == "monai.data.utils"
    if loader.worker_init_fn is not None and not is_of_monai:
        with default_logging():  # a script makes its task before a run shows the log
            _say(
                f"{source}: the DataLoader's worker_init_fn is not called, because Fluffle starts "
                "no num_workers. Fluffle seeds the global generators itself. Move other "
                "preparations, such as opening a file, into the data set."
            )
    is_random = type(sampler) is data.RandomSampler and not sampler.replacement
    in_order = type(sampler) is data.SequentialSampler
    if isinstance(dataset, data.IterableDataset):  # the caller refuses it
        sampler = None
    elif type(sampler) is data.SubsetRandomSampler:  # the other examples belong to no client
        dataset, sampler = data.Subset(dataset, [*map(int, sampler.indices)]), None
    elif (is_random or in_order) and len(sampler) == len(dataset):
        sampler = None
    elif source != "dataset()":
        raise UserError(
            f"{source} is a DataLoader with a sampler, but an evaluation takes each example once. "
            "Remove the sampler, and choose the examples with a Subset."
        )
    if hasattr(dataset, "dtype"):  # the rows of an array or a tensor are the loader's items
        dataset = data.Subset(dataset, range(len(dataset)))
    return dataset, Loader(
        loader.batch_size, loader.collate_fn, loader.drop_last, sampler, in_order
    )


def check_agrees(source: str, key: str, stated: Any, of_loader: Any) -> None:
    """Raises: UserError if a key or an argument is not None, and differs from the loader's."""
    if stated is None or _is_same(stated, of_loader):
        return
    if type(stated) is int:
        raise UserError(
            f"{key} is {stated}, but the DataLoader of {source}() has batches of {of_loader}. Set "
            f"{key} = {of_loader}, or change the loader."
        )
    raise UserError(
        f"{key} disagrees with the DataLoader of {source}(). Set it only in the loader."
    )
