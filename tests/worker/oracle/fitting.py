"""Keras's own ``fit``, in a process that has never seen Fluffle.

``python -m tests.worker.oracle.fitting`` reads pickled ``Job``s and writes what ``fit`` makes of
each, weights and the last epoch's loss, or why it does not.
"""

import gc
import os
import pickle
import sys
from typing import Any, NamedTuple

import numpy as np


class Job(NamedTuple):
    """What ``fit`` is to do."""

    seed: int
    engine: str
    #: Of each epoch its batches, and of these the examples.
    batches: list[list[Any]]
    weights: list[Any]
    #: The states of layers that draw random numbers.
    generators: list[Any]
    #: How far initial weights are off, relative to their size.
    noise: float = 0.0


def fitted(job: Job) -> tuple[list[Any], float, set[str]]:
    """The weights, the last epoch's loss, and the names of the metrics."""
    import keras

    from tests.worker.oracle.drawing import draw

    drawn = draw(job.seed, job.engine)
    model = drawn.model
    random = np.random.default_rng(int(job.noise * 1e12))
    for variable, value in zip(weights_of(model), job.weights, strict=True):
        off = job.noise * random.normal(size=value.shape)
        variable.assign((value * (1 + off)).astype(value.dtype))
    optimizer = getattr(keras.optimizers, drawn.optimizer)
    eagerly = keras.config.backend() == "tensorflow"  # JAX compiles each operation by itself
    model.compile(
        optimizer(drawn.learning_rate, **drawn.parameters), run_eagerly=eagerly, **drawn.compiled
    )
    states = [v for v in model.variables if v.name == "seed_generator_state"]
    for state, value in zip(states, job.generators, strict=True):
        state.assign(value.astype(state.dtype))

    steps = [batch for epoch in job.batches for batch in epoch]

    class InOrder(keras.utils.PyDataset):
        """All batches as one epoch: Keras may take some ahead, and across the end of an epoch."""

        def __len__(self) -> int:
            return len(steps)

        def __getitem__(self, number: int) -> Any:
            parts = [drawn.x, drawn.y]
            if drawn.sample_weight is not None:
                parts.append(drawn.sample_weight)
            return tuple(_taken(part, steps[number]) for part in parts)

    means: list[float] = []
    saying = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda _, logs: means.append(float(logs["loss"]))
    )
    history = model.fit(
        InOrder(), shuffle=False, verbose=0, class_weight=drawn.class_weight, callbacks=[saying]
    )
    weights = [keras.ops.convert_to_numpy(v.value) for v in weights_of(model)]
    return weights, _last(means, job.batches), {*history.history}


def _last(means: list[float], batches: list[list[Any]]) -> float:
    """The mean loss of the last epoch, from the mean over all examples before each step's end."""
    sizes = [sum(map(len, epoch)) for epoch in batches]
    before = sum(sizes[:-1])
    of_others = means[-1 - len(batches[-1])] * before if before else 0.0
    return (means[-1] * sum(sizes) - of_others) / sizes[-1]


def _taken(part: Any, mine: Any) -> Any:
    """These examples; Keras takes tuples of arrays here, and no lists."""
    if isinstance(part, dict):
        return {name: array[mine] for name, array in part.items()}
    return tuple(array[mine] for array in part) if isinstance(part, list) else part[mine]


def weights_of(model: Any) -> list[Any]:
    """In the order in which they travel."""
    return [*model.trainable_weights, *model.non_trainable_weights]


def main() -> None:
    """Answer until there are no more."""
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # whatever else is printed
    gc.set_threshold(100_000)  # importing Keras makes a million objects, and hardly any garbage
    while True:
        try:
            job: Job = pickle.load(sys.stdin.buffer)
        except EOFError:
            return
        try:
            found: Any = fitted(job)
        except Exception as error:
            found = f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
        pickle.dump(found, answers)
        answers.flush()


if __name__ == "__main__":
    main()
