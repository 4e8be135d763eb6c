"""``programs.py PROGRAM WORKLOAD``: one run of the race. WORKLOAD is a list in JSON.

Prints a line of JSON: the time at the end of each round, and the accuracy of the last model.
"""

from __future__ import annotations  # pfl-research needs an older Python

import json
import os
import sqlite3
import sys
import tempfile
import time
from contextlib import closing
from functools import partial
from typing import Any

import numpy as np
from workloads import Workload

#: The end of each round in Unix time, and the accuracy.
Result = tuple[list[float], float]


def with_fluffle(engine: str, work: Workload) -> Result:
    """Only the experiment is set, and nothing that concerns the speed."""
    if engine != "torch":
        os.environ["KERAS_BACKEND"] = engine
    import fluffle as fl

    x, y, *test = work.torch_data() if engine == "torch" else work.data()
    clients = {f"client-{i}": (x[part], y[part]) for i, part in enumerate(work.parts())}
    if engine == "torch":
        task = fl.torch_task(work.torch_model(), clients, tuple(test))
    else:
        task = fl.keras_task(work.keras_model(), clients, tuple(test))
    keys: dict[str, Any] = {"evaluation.every_updates": 10**6, "task.validation": 0.0}
    if work.kind != "default":
        keys |= {
            "strategy": "fedavg",
            "mode": "cohort",
            "sampling_rate": work.cohort / work.clients,
        }
    with tempfile.TemporaryDirectory() as folder:
        run = fl.run(
            task=task,
            engine=engine,
            versions=work.rounds,
            epochs=work.epochs,
            batch_size=work.batch_size,
            optimizer=work.optimizer,
            learning_rate=work.rate,
            clock="virtual",
            out=f"{folder}/run",
            progress=False,
            **keys,
        )
        with closing(sqlite3.connect(f"{folder}/run/ledger.sqlite")) as ledger:
            made = ledger.execute(
                "SELECT made_at, updates FROM versions WHERE version > 0"
            ).fetchall()
        assert all(updates == work.cohort for _, updates in made)
        return [at for at, _ in made], run.accuracy


class OnDevice:
    """A PyTorch model with all examples on its device, and the ends of its rounds."""

    def __init__(self, work: Workload) -> None:
        import torch

        self.device = "cuda" if torch.cuda.is_available() else "cpu"
        self.model = work.torch_model().to(self.device)
        x, y, *self._test = (one.to(self.device) for one in work.torch_data())
        self.clients = [(x[part], y[part]) for part in work.parts()]
        self.optimizer = torch.optim.Adam if work.optimizer == "adam" else torch.optim.SGD
        self._ends: list[float] = []

    def loss(self, x: Any, y: Any) -> Any:
        import torch

        return torch.nn.functional.cross_entropy(self.model.train()(x), y)

    def end_round(self) -> None:
        next(self.model.parameters()).sum().item()  # waits for the GPU
        self._ends.append(time.time())

    def result(self) -> Result:
        x, y = self._test
        return self._ends, float((self.model.eval()(x).argmax(1) == y).float().mean())


def with_loop(work: Workload) -> Result:
    """What a researcher writes: one client after the other, with the sum on the device."""
    import torch

    on = OnDevice(work)
    weights = [one for one in on.model.state_dict().values() if one.is_floating_point()]
    rng = np.random.default_rng(0)
    for _ in range(work.rounds):
        base, total = [one.clone() for one in weights], [torch.zeros_like(one) for one in weights]
        cohort = [on.clients[i] for i in rng.choice(len(on.clients), work.cohort, replace=False)]
        examples = sum(len(y) for _, y in cohort)
        for x, y in cohort:
            torch._foreach_copy_(weights, base)
            optimizer = on.optimizer(on.model.parameters(), work.rate)
            for _ in range(work.epochs):
                for rows in torch.randperm(len(y), device=on.device).split(work.batch_size):
                    optimizer.zero_grad()
                    on.loss(x[rows], y[rows]).backward()
                    optimizer.step()
            torch._foreach_add_(total, weights, alpha=len(y) / examples)
        torch._foreach_copy_(weights, total)
        on.end_round()
    return on.result()


def with_pfl(work: Workload) -> Result:
    import torch

    if "LOCAL_RANK" in os.environ and torch.cuda.is_available():
        # pfl gives each process its own GPU and uses NCCL, which refuses two processes on one.
        os.environ["LOCAL_RANK"] = "0"
        start = torch.distributed.init_process_group
        torch.distributed.init_process_group = lambda backend: start("gloo")
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.aggregate.weighting import WeightByDatapoints
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.callback.base import TrainingProcessCallback
    from pfl.data import FederatedDataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam import NNTrainHyperParams
    from pfl.metrics import Metrics
    from pfl.model.pytorch import PyTorchModel

    class Ends(TrainingProcessCallback):
        def after_central_iteration(self, *_: Any, **__: Any) -> Any:
            on.end_round()
            return False, Metrics()

    np.random.seed(0)  # all processes must draw the same clients
    on = OnDevice(work)
    on.model.loss, on.model.metrics = on.loss, lambda x, y: {}
    clients = dict(enumerate(on.clients))
    sampler = get_user_sampler("minimize_reuse" if work.kind == "default" else "random", [*clients])
    FederatedAveraging().run(
        NNAlgorithmParams(work.rounds, 10**6, train_cohort_size=work.cohort, val_cohort_size=0),
        SimulatedBackend(
            FederatedDataset.from_slices(clients, sampler), None, [WeightByDatapoints()]
        ),
        PyTorchModel(on.model, on.optimizer, torch.optim.SGD(on.model.parameters(), 1.0)),
        NNTrainHyperParams(
            local_num_epochs=work.epochs,
            local_learning_rate=work.rate,
            local_batch_size=work.batch_size,
        ),
        callbacks=[Ends()],
    )
    return on.result()


PROGRAMS = {
    **{engine: partial(with_fluffle, engine) for engine in ("tensorflow", "jax", "torch")},
    "loop": with_loop,
    "pfl": with_pfl,
}

if __name__ == "__main__":
    result = PROGRAMS[sys.argv[1]](Workload(*json.loads(sys.argv[2])))
    if os.environ.get("RANK", "0") == "0":
        print(f"\n{json.dumps(result)}", flush=True)
