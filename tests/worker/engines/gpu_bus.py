"""Counts what trainings ask of a GPU, on a stand-in for NVIDIA's driver. Prints a line of JSON for
each case that the command line names.

The stand-in is in ``tests/gpu/standins/tensorflow``. Its function ``standin_counts`` reports
copies, bytes and kernel launches.
"""

import ctypes
import json
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from fluffle.schemas import Plan, Tensors
from fluffle.schemas.tensors import group, named
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job
from tests.worker.engines.gpu_tasks import DTYPES, Images, Stream, Tokens, plan_of

COUNTERS = ("to_gpu", "to_gpu_bytes", "to_host", "to_host_bytes", "on_gpu", "kernels")
#: The data set is several times as large as the model.
LARGE = {"count": 4000, "units": 1000}
SETTINGS = {"training": {"epochs": 1, "batch_size": 100, "optimizer": "sgd"}}


def _with(**training: Any) -> Plan:
    return plan_of(Images, {"training": SETTINGS["training"] | training}, **LARGE)


CASES: dict[str, Callable[[], Plan]] = {
    **{d: lambda d=d: plan_of(Images, SETTINGS, dtype=d, **LARGE) for d in DTYPES},
    "tokens": lambda: plan_of(Tokens, SETTINGS, dtype="uint8", **LARGE),
    "stream": lambda: plan_of(Stream, SETTINGS, **LARGE),
    "adam": lambda: _with(optimizer="adam"),
    **{name: lambda name=name: _with(algorithm=name) for name in ("moon", "ditto")},
    "fedprox": lambda: _with(proximal_mu=0.1),
    "scaffold": lambda: _with().model_copy(update={"asks": "control-variate-I"}),
}


def counted(work: Callable[[], object]) -> dict[str, int]:
    """Returns the counters' increase during the second call of ``work``."""
    work()
    before = _counters()
    work()
    return dict(zip(COUNTERS, (_counters() - before).tolist(), strict=True))


def _counters() -> Any:
    values = (ctypes.c_long * len(COUNTERS))()
    ctypes.CDLL("libcuda.so.1").standin_counts(values)
    return np.array(values)


def measure(plan: Plan) -> dict[str, Any]:
    """Returns what an update and an evaluation cost, if the GPU already has their version."""
    trainer = make_trainer(plan)
    base: Tensors = trainer.initial()
    model = sum(array.nbytes for array in base.values())
    if plan.asks:
        base |= named("control", [np.zeros_like(array) for array in group("trainable", base)])
    for array in base.values():
        array.flags.writeable = False
    state = trainer.train(base, Job("0", 1, state={})).state
    update = counted(lambda: trainer.train(base, Job("0", 2, state=state)))
    return {"model": model, "update": update, "evaluation": counted(lambda: trainer.evaluate(base))}


if __name__ == "__main__":
    configure(1)
    for case in sys.argv[1:]:
        print(json.dumps({"case": case, **measure(CASES[case]())}), flush=True)
