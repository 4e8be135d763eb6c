"""Reads a ``DataLoader``'s public attributes. Each client then makes such batches itself."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from fluffle.base.generators import has_torch
from fluffle.schemas import UserError


class Loader(NamedTuple):
    """How a ``DataLoader`` makes its batches."""

    batch_size: int
    collate_fn: Any
    drop_last: bool
    #: None: the loader takes each example once.
    sampler: Any
    in_order: bool


def unpacked(data: Any, source: str) -> tuple[Any, Loader | None]:
    """Returns the data with data sets in the place of loaders, and what the loaders say.
    source: the data's name in errors. Raises: UserError.
    """
    if not has_torch():
        return data, None
    from torch.utils.data import DataLoader

    if isinstance(data, DataLoader):
        return _of_loader(data, source)
    parts = [*data.values()] if isinstance(data, Mapping) else data
    if not (isinstance(parts, list | tuple) and any(isinstance(one, DataLoader) for one in parts)):
        return data, None
    datasets, loaders = zip(*(unpacked(one, source) for one in parts), strict=True)
    if any(not one or one.sampler is not None or one != loaders[0] for one in loaders):
        raise UserError(
            f"{source}: all clients need a DataLoader with the same batch_size, collate_fn, "
            "shuffle and drop_last, and without a sampler. Or pass their data sets."
        )
    names = data if isinstance(data, Mapping) else range(len(data))
    return dict(zip(names, datasets, strict=True)), loaders[0]


def _of_loader(loader: Any, source: str) -> tuple[Any, Loader]:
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
    return dataset, Loader(
        loader.batch_size, loader.collate_fn, loader.drop_last, sampler, in_order
    )


def check_agrees(source: str, key: str, stated: Any, of_loader: Any) -> None:
    """Raises: UserError if a key or an argument is not None, and differs from the loader's."""
    if stated is None or stated == of_loader:
        return
    if type(stated) is int:
        raise UserError(
            f"{key} is {stated}, but the DataLoader of {source}() has batches of {of_loader}. Set "
            f"{key} = {of_loader}, or change the loader."
        )
    raise UserError(
        f"{key} disagrees with the DataLoader of {source}(). Set it only in the loader."
    )
