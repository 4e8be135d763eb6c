"""How quickly ``transfer.bits = "auto"`` packs and unpacks on one core, beside ``bits = 8``.

python benchmarks/links/packing.py
"""

import time
import tracemalloc
from collections.abc import Callable

import numpy as np

from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp, transforms
from fluffle.schemas.tensors import spec
from fluffle.schemas.weights.model_differences import apply_difference, difference
from fluffle.schemas.weights.rounded_model import as_received, pack_model

NAME = "trainable/0"


def jobs(megabytes: int, bits: int | str) -> dict[str, Callable[[], object]]:
    """Returns the work on a model that is one matrix, of which a version changes 1 %."""
    rng = np.random.default_rng(0)
    weights = rng.standard_normal((250 * megabytes, 1000), np.float32)
    delta = {NAME: rng.standard_normal(weights.shape, np.float32) / 100}
    plan = Plan.of(Experiment.model_validate({"transfer": {"bits": bits}}), "delta")
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    old = GlobalModel(run=run, version=1, plan=plan, tensors={NAME: weights})
    new = old.model_copy(update={"tensors": {NAME: weights + delta[NAME]}})
    steps = plan.update or ()
    draws = transforms.Draws(rng, rng)
    update, _ = transforms.apply(steps, delta, draws, {})
    base = pack_model(old)
    found: dict[str, Callable[[], object]] = {
        "pack an update": lambda: transforms.apply(steps, delta, draws, {}),
        "unpack an update": lambda: transforms.restore(steps, update, spec(delta)),
        "pack a whole model": lambda: pack_model(new),
        "unpack a whole model": lambda: as_received(base),
    }
    if bits != "auto":
        return found
    whole = difference(base.tensors)
    change = difference(pack_model(new).tensors, base.tensors)
    return found | {
        "pack a whole model": lambda: difference(pack_model(new).tensors),
        "unpack a whole model": lambda: as_received(
            old.model_copy(update={"tensors": apply_difference(whole)})
        ),
        "pack a difference": lambda: difference(pack_model(new).tensors, base.tensors),
        "unpack a difference": lambda: as_received(
            new.model_copy(update={"tensors": apply_difference(change, base.tensors)})
        ),
    }


def main() -> None:
    """Print each job's speed, and its peak of memory, including the result, in models."""
    for megabytes in (10, 100):
        for bits in ("auto", 8):
            for name, job in jobs(megabytes, bits).items():
                began = time.process_time()
                job()
                speed = megabytes / (time.process_time() - began)
                tracemalloc.start()
                job()
                peak = tracemalloc.get_traced_memory()[1] / (megabytes * 1e6)
                tracemalloc.stop()
                print(f"{megabytes} MB, {bits}: {name}: {speed:.0f} MB/s, {peak:.2f} models")


if __name__ == "__main__":
    main()
