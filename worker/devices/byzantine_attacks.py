"""Chooses the Byzantine clients, and computes the false values that they send.

Experiments on robust strategies need Byzantine clients. These clients train like all other clients,
and then send false values.
"""

from collections.abc import Callable
from functools import lru_cache, partial

import numpy as np

from fluffle.schemas import Plan, Tensors
from fluffle.schemas.wire.field_types import is_site
from fluffle.worker.devices.random_numbers import generator


def attack_of(plan: Plan, client: str) -> Callable[[Tensors, Tensors], Tensors] | None:
    """Returns a function that falsifies a hostile client's weights; None for an honest client.

    ``devices.byzantine`` is the share of hostile clients.
    """
    devices = plan.devices
    if devices is None or not devices.byzantine or is_site(client):
        return None
    if int(client) not in _hostile_clients(plan.seed, plan.task.clients, devices.byzantine):
        return None
    return partial(_reverse_update, devices.byzantine_scale or 1.0)


def _reverse_update(scale: float, local: Tensors, base: Tensors) -> Tensors:
    """Returns base - scale * (local - base) for ``trainable`` tensors, so the update points in the
    opposite direction. All other tensors stay unchanged.
    """
    return {
        key: np.subtract(base[key], scale * np.subtract(values, base[key]), dtype=values.dtype)
        if key.startswith("trainable/")
        else values
        for key, values in local.items()
    }


@lru_cache(maxsize=4)
def _hostile_clients(seed: int, clients: int, share: float) -> frozenset[int]:
    order = generator("byzantine", seed).permutation(clients)
    return frozenset(order[: round(share * clients)].tolist())
