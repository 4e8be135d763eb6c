"""Whole runs in Python, beside loops that only train, combine and save."""

from typing import Any

import numpy as np
from workload import ROUNDS, Drift, Sides, Weights, plain_rounds, scaled, simulate

import fluffle as fl

_SGD = {"optimizer": "sgd", "epochs": 1, "validation": 0, **ROUNDS}


def _rounds(tensors: int, size: int, clients: int, versions: int, **keys: Any) -> Sides:
    keys |= {"parameters": {"tensors": tensors, "size": size}, **ROUNDS}
    return (
        lambda: simulate(Drift, clients=clients, versions=versions, **keys).loss,
        lambda: plain_rounds(Drift(tensors, size), clients, versions),
    )


def large_model(scale: float) -> Sides:
    """The default strategy gets 30 updates of 45 MB. The other side is Fluffle's FedAvg."""

    def updates(**keys: Any) -> float:
        parameters = {"tensors": 45, "size": scaled(250_000, scale)}
        run = simulate(Drift, clients=10, parameters=parameters, **keys)
        return run.summary["updates_counted"]

    return lambda: updates(versions=3), lambda: updates(versions=3, **ROUNDS)


def many_tensors(scale: float) -> Sides:
    """10 clients train 5 rounds with 2,000 tensors of 64 numbers."""
    return _rounds(scaled(2000, scale), 64, clients=10, versions=5)


def many_clients(scale: float) -> Sides:
    """5,000 clients train 2 rounds with 8,000 numbers."""
    return _rounds(2, 4000, clients=scaled(5000, scale), versions=2)


def many_versions(scale: float) -> Sides:
    """3 clients train 200 rounds with 8,000 numbers."""
    return _rounds(2, 4000, clients=3, versions=scaled(200, scale))


def real_clock(scale: float) -> Sides:
    """10 clients train 50 rounds with 8,000 numbers, through the embedded broker."""
    return _rounds(2, 4000, clients=10, versions=scaled(50, scale), clock="real")


def krum(scale: float) -> Sides:
    """Krum chooses one of 100 updates of 1 MB, three times. The loop uses inner products."""
    clients, parameters = scaled(100, scale, least=10), {"tensors": 1, "size": 250_000}
    keys = {"strategy": "krum", "mode": "cohort", "byzantine_updates": 2, "parameters": parameters}

    def most_central(models: Any) -> Weights:
        rows = np.stack([model["t0"] for model in models])
        pieces = (piece.astype(np.float64) for piece in np.array_split(rows, 100, axis=1))
        inner = sum(piece @ piece.T for piece in pieces)
        squared = np.add.outer(inner.diagonal(), inner.diagonal()) - 2 * inner
        return {"t0": rows[np.sort(squared)[:, 1 : clients - 3].sum(axis=1).argmin()]}

    return (
        lambda: simulate(Drift, clients=clients, versions=3, **keys).loss,
        lambda: plain_rounds(Drift(**parameters), clients, 3, most_central),
    )


def sweep(scale: float) -> Sides:
    """A sweep has 10 short runs. The other side calls ``fl.run`` for each."""
    seeds = scaled(10, scale)
    keys = {"clients": 3, "versions": 5, "every_updates": 3, "progress": False, **ROUNDS}

    def swept() -> float:
        runs = fl.sweep({}, task=Drift, seeds=seeds, slots=1, out="out", **keys)
        return sum(run.loss for run in runs)

    def one_by_one() -> float:
        return sum(simulate(Drift, f"out/{i}", seed=i, **keys).loss for i in range(seeds))

    return swept, one_by_one


def tiny_pytorch(scale: float) -> Sides:
    """A perceptron trains 5 rounds on 10 clients of 100 examples, with the default slots."""
    import torch

    versions = scaled(5, scale)

    def prepare() -> tuple[Any, Any, Any]:
        torch.manual_seed(0)
        x = torch.randn(1000, 20)
        layers = torch.nn.Linear(20, 32), torch.nn.ReLU(), torch.nn.Linear(32, 2)
        return torch.nn.Sequential(*layers), x, (x[:, 0] > 0).long()

    def federated() -> float:
        model, x, y = prepare()
        task = fl.torch_task(model, (x, y), (x[:200].neg(), 1 - y[:200]))
        keys = {"learning_rate": 0.1, "batch_size": 20, **_SGD}
        run = simulate(task, clients=10, versions=versions, slots=0, **keys)
        return run.summary["updates_counted"]

    def loop() -> float:
        model, x, y = prepare()
        for _ in range(versions):
            start = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
            ends = []
            for own in torch.arange(1000).chunk(10):
                torch.nn.utils.vector_to_parameters(start.clone(), model.parameters())
                optimizer = torch.optim.SGD(model.parameters(), 0.1)
                for batch in own.chunk(5):
                    optimizer.zero_grad()
                    torch.nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
                    optimizer.step()
                ends.append(torch.nn.utils.parameters_to_vector(model.parameters()).detach())
            torch.nn.utils.vector_to_parameters(torch.stack(ends).mean(0), model.parameters())
        return versions * len(ends)

    return federated, loop


def keras_embedding(scale: float) -> Sides:
    """An embedding of 100,000 words trains 384 steps: in 3 rounds of 4 clients, or with fit."""
    import keras

    count = 128 * scaled(32, scale)
    x = np.random.default_rng(0).integers(100_000, size=(count + 128, 40), dtype=np.int32)
    train, test = ((part, part[:, 0] % 2) for part in (x[:count], x[count:]))

    def compiled() -> Any:
        words = keras.Input((40,), dtype="int32")
        pooled = keras.layers.GlobalAveragePooling1D()(keras.layers.Embedding(100_000, 128)(words))
        model = keras.Model(words, keras.layers.Dense(2, "softmax")(pooled))
        model.compile("sgd", "sparse_categorical_crossentropy")
        return model

    def federated() -> float:
        task = fl.keras_task(compiled(), train, test)
        run = simulate(task, clients=4, versions=3, learning_rate=0.01, batch_size=32, **_SGD)
        return run.updates["examples"].sum() / 32

    def fit() -> float:
        model = compiled()
        model.fit(*train, batch_size=32, epochs=3, verbose=0)
        model.evaluate(*test, verbose=0)
        model.save("model.keras")
        return int(model.optimizer.iterations.numpy())

    return federated, fit


JOBS = (
    *(large_model, many_tensors, many_clients, many_versions, real_clock, krum, sweep),
    *(tiny_pytorch, keras_embedding),
)
