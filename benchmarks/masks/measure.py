"""Measures the CPU time that the helper needs for masks, and their size.

Prints the table of docs/secure-aggregation.md. Times are CPU times of this thread. The cases are
measured alternately. Each number is the fastest of several calls, because other programs disturb
the caches.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable

import numpy as np

from fluffle.schemas import ClientUpdate, RunStamp, encode
from fluffle.schemas.masking import (
    Member,
    Sealed,
    add_mask,
    blur,
    fixed,
    info,
    mask,
    mask_sum,
    public_key,
    seal,
)

PARAMETERS, CLIENTS, WEIGHT = 1_000_000, 10, 11
#: Larger than any cache, so that copying it measures the memory.
COPIED = 64_000_000


def fastest(cases: dict[str, Callable[[], object]], repeats: int) -> dict[str, float]:
    """Returns the lowest CPU time of each case, in milliseconds."""
    taken: dict[str, list[float]] = {name: [] for name in cases}
    for _ in range(repeats):
        for name, work in cases.items():
            started = time.thread_time()
            work()
            taken[name].append(1000 * (time.thread_time() - started))
    return {name: min(values) for name, values in taken.items()}


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=25)
    private, total = os.urandom(32), np.zeros(PARAMETERS, np.uint32)
    key, sealed = public_key(private), Sealed("run", PARAMETERS, 3, 16)
    members = [
        Member(str(c), str(c), WEIGHT, seal(os.urandom(32), key, info(sealed, str(c), str(c))))
        for c in range(CLIENTS)
    ]
    source, target = np.ones(COPIED, np.uint32), np.empty(COPIED, np.uint32)
    found = fastest(
        {
            "pass": lambda: add_mask(total, private, WEIGHT),
            "set": lambda: mask_sum(members, sealed, private),
            "blur": lambda: blur(PARAMETERS, private, "set", sealed.max_weight),
            "copy": lambda: np.copyto(target, source),
        },
        parser.parse_args().repeats,
    )
    copy = found["copy"] * PARAMETERS / COPIED
    print(f"one vector pass of {PARAMETERS:,} parameters: {found['pass']:.2f} ms of CPU")
    print(f"the sum of {CLIENTS} masks, seals opened: {found['set']:.1f} ms")
    print(f"the blur of a set: {found['blur']:.1f} ms")
    print(f"a copy of the same number of words in memory: {copy:.2f} ms")

    tensors = {"trainable/0": np.full(PARAMETERS, 0.25, np.float32)}
    masked = mask(fixed(tensors, 2.0**20, 1.0), key, info(sealed, "0", "0"))
    sizes = [
        len(
            encode(
                ClientUpdate(
                    run=RunStamp(run_id="run", run_started=1, epoch=1),
                    **{"update_id": "run:1:0", "client": "0", "turn": 1, "base_version": 0},
                    **{"worker": "w", "sends": "delta", "examples": 1, "tensors": one},
                )
            )
        )
        for one in (tensors, masked)
    ]
    print(f"bytes of a masked update / a plain one: {sizes[1] / sizes[0]:.5f}")


if __name__ == "__main__":
    main()
