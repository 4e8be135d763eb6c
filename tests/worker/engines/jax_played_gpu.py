"""``python -m tests.worker.engines.jax_played_gpu CHECK FOLDER``: JAX trains as on a GPU, in lanes
under ``vmap`` and with rows, although the CPU computes.
"""

import logging
import resource
import sys
from pathlib import Path

import numpy as np
import psutil

from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job
from tests.simulation.rows import KERAS, SITUATIONS, check_rows
from tests.worker.engines.gpu_tasks import Images, plan_of
from tests.worker.engines.jax_from_host import normalised


def play_gpu():
    import jax

    jax.default_backend = lambda: "gpu"


def check_lanes(folder):
    """Clients of any size and version get in one step what each gets alone on a CPU."""
    from fluffle.worker.engines.jax.trainer import JaxTrainer

    rng = np.random.default_rng(0)
    schedules = {"version_schedule": {"kind": "listed", "factors": "1 0.5 0.25"}}
    tables = {
        "training": {"engine": "jax", "lanes": 4, "batch_size": 4, **schedules},
        "partition": {"kind": "power-law"},
    }
    cases = []
    for model in (Images.model, normalised):
        plan = plan_of(Images, tables, clients=6, model=model)
        trainer = JaxTrainer(plan)
        first = trainer.initial()
        bases = [{name: a + np.float32(v / 50) for name, a in first.items()} for v in range(3)]
        work = [
            (bases[v], Job(str(c), 1, version=v)) for c, v in enumerate(rng.integers(3, size=6))
        ]
        cases.append((plan, work, [trainer.train(*one) for one in work]))
    play_gpu()
    shapes = []
    for plan, work, alone in cases:
        trainer = JaxTrainer(plan)
        shapes.append({trainer.shape(job) for _, job in work})
        for shape in shapes[-1]:
            alike = [i for i, (_, job) in enumerate(work) if trainer.shape(job) == shape]
            for i, got in zip(alike, trainer.train_many([work[i] for i in alike]), strict=True):
                assert got.examples == alone[i].examples
                np.testing.assert_allclose(got.metrics["loss"], alone[i].metrics["loss"], 1e-4)
                for name, array in alone[i].tensors.items():
                    np.testing.assert_allclose(got.tensors[name], array, atol=2e-5, err_msg=name)
    # Padding would change batch statistics.
    assert len(shapes[0]) == 1 < len(shapes[1])


def check_memory(folder):
    """The activations of a lane have more than 40 MB, and 64 lanes do not fit."""
    play_gpu()
    from fluffle.worker.engines.jax.trainer import JaxTrainer

    def wide(task):
        from keras import Input, Sequential, layers

        hidden = [layers.Flatten(), layers.RepeatVector(700), layers.Dense(1000, "tanh")]
        head = [layers.GlobalAveragePooling1D(), layers.Dense(3, "softmax")]
        return Sequential([Input((5, 7)), *hidden, *head])

    tables = {"training": {"engine": "jax", "lanes": 64, "epochs": 1}}
    trainer = JaxTrainer(plan_of(Images, tables, clients=9, model=wide))
    work = [(trainer.initial(), Job(str(turn % 8), turn)) for turn in range(33)]
    alone = trainer.train(*work[-1])
    most = psutil.Process().memory_info().vms + 2**30
    resource.setrlimit(resource.RLIMIT_AS, (most, most))
    trained = trainer.train_many(work)
    assert 1 < trainer.lanes < 33
    assert len(trained) == 33
    for name, array in alone.tensors.items():
        np.testing.assert_allclose(trained[-1].tensors[name], array, atol=1e-4)


def check_simulations(folder):
    play_gpu()
    from fluffle.worker.engines.jax.row_device import JaxDevice

    for name in ("sampled rounds", "the default with late clients"):
        training = {"engine": "jax", "lanes": 2}
        check_rows(folder / name, KERAS, SITUATIONS[name], JaxDevice, training)


if __name__ == "__main__":
    configure(1, "jax")
    logging.basicConfig(stream=sys.stdout, format="%(message)s")
    logging.getLogger("fluffle.worker.engines.jax").setLevel(logging.INFO)
    globals()[f"check_{sys.argv[1]}"](Path(sys.argv[2]))
