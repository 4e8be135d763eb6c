"""Lowers the JAX engine's programs for CUDA, which needs no GPU. Prints what they ask of one."""

import json
import re
from collections.abc import Callable
from typing import Any

import numpy as np

from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job
from tests.worker.engines.gpu_tasks import Images, plan_of
from tests.worker.engines.jax_played_gpu import play_gpu


def lowered(dtype: str, clients: int) -> list[dict[str, Any]]:
    """Returns facts about a training and an evaluation. The data set grows with the clients."""
    import jax

    tables = {"training": {"engine": "jax", "epochs": 1}, "evaluation": {"examples": 100}}
    plan = plan_of(Images, tables, clients=clients, dtype=dtype, count=80 * clients)
    trainer: Any = make_trainer(plan)
    base, facts = trainer.initial(), []

    def work() -> None:
        trainer.train(base, Job("0", 1))
        trainer.evaluate(base)

    def watched(function: Any) -> Callable[..., Any]:
        def call(*inputs: Any) -> Any:
            text = function.trace(*inputs).lower(lowering_platforms=("cuda",)).as_text()
            from_host = [a for a in jax.tree.leaves(inputs) if not isinstance(a, jax.Array)]
            facts.append(
                {
                    "to_gpu": sum(np.asarray(array).nbytes for array in from_host),
                    "constants": max(map(len, re.findall(r"dense<[^>]*>", text))),
                    "outside": re.findall(r"callback|stablehlo\.(?:send|recv|infeed)", text),
                }
            )
            return function(*inputs)

        return call

    work()
    for program in trainer._compiled._programs.values():
        program._function = watched(program._function)
    work()
    return facts


def lanes() -> list[int]:
    """Returns the default lanes of a small and of a wide model, on a CPU and on two GPUs."""
    from keras import Input, Sequential, layers

    from fluffle.worker.engines.jax.support_checks import default_lanes

    small = Sequential([Input((784,)), layers.Dense(128), layers.Dense(10)])
    wide = Sequential([Input((224, 224, 3)), layers.Conv2D(32, 3), layers.ReLU()])
    free = None, 8 * 10**9, 80 * 10**9
    return [default_lanes(model, 32, room) for model in (small, wide) for room in free]


if __name__ == "__main__":
    configure(1, "jax")
    play_gpu()
    cases = {"uint8": lowered("uint8", 2), "int32": lowered("int32", 2)}
    print(json.dumps({**cases, "larger": lowered("uint8", 40), "lanes": lanes()}))
