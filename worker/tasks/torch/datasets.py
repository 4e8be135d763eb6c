"""Describes a ``Dataset`` by what it states. It reads no more items than the labels need."""

from array import array
from collections.abc import Mapping
from os import PathLike, fspath
from typing import Any

import numpy as np

from fluffle.schemas.tensors import Array
from fluffle.worker.data.copies import signature_of
from fluffle.worker.data.dataset_members import members_of
from fluffle.worker.data.description import Description, Numbering, with_description
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.data.stated_classes import numbering_of
from fluffle.worker.tasks.torch.labels import (
    Place,
    is_of_hugging_face,
    label_place,
    labels_of_items,
)


def described_items(data: Any, readable: Any, source: str, label: Place | None) -> Examples:
    """Returns the items' positions and labels. readable: the data set with tensors as items."""
    hashes = array("I")
    are_hashed = True

    def sign(item: Any, target: float) -> None:
        nonlocal are_hashed
        signature = signature_of(_inputs(item, label), target) if are_hashed else None
        are_hashed = signature is not None
        hashes.extend(signature or ())

    labels = labels_of_items(readable, label, sign)
    identities = np.zeros(len(data), np.int64)
    numberings: list[Numbering] = []
    for name, member, indices, places in members_of(data, source):
        identities[places] = identities_in(member, indices)
        stating = member
        if is_of_hugging_face(member):
            stating = member.features.get(label_place(member.features, label))
        numberings += numbering_of(stating, labels[places], name)
    signatures = None
    if are_hashed and len(hashes) and labels.size:
        read = np.reshape(hashes, (len(data) + 1, -1))
        # Items that are drawn at random would be equal in all parts, which get the same seed.
        signatures = read[1:] if np.array_equal(read[0], read[1]) else None
    about = Description(numberings=tuple(numberings), identities=identities, signatures=signatures)
    return with_description(np.arange(len(data)), labels, about)


def identities_in(data: Any, indices: Array) -> Array:
    """Returns ``Description.identities`` for these items. Two ``ImageFolder``s may share files."""
    own = getattr(data, "__dict__", {})
    samples = own.get("samples") if "class_to_idx" in own else None
    if isinstance(samples, list) and len(samples) == len(data):
        chosen = [samples[index] for index in indices.tolist()]
        if all(map(_is_file_with_class, chosen)):
            return np.array([hash((str(own.get("root")), fspath(one[0]))) for one in chosen])
    return indices + hash(str(id(data))) // 2


def _is_file_with_class(sample: Any) -> bool:
    return isinstance(sample, tuple) and len(sample) == 2 and isinstance(sample[0], str | PathLike)


def _inputs(item: Any, label: Place | None) -> dict[Any, Any] | None:
    if not isinstance(item, Mapping | tuple | list):
        return None
    parts = item.items() if isinstance(item, Mapping) else enumerate(item)
    place = label_place(item, label)
    return {key: part for key, part in parts if key != place}
