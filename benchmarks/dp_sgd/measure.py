"""Measures DP-SGD: python measure.py speed | memory TASK | heart DATA | mnist CLIENTS."""

import resource
import sys
import time
import warnings
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

import fluffle as fl
from fluffle.schemas import Plan
from fluffle.schemas.privacy_accounting import DpSgdNoise, dp_sgd_noise
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.training.interface import Job

HERE = Path(__file__).resolve().parent
RATE = 240 / 60_000
STEPS = 4
MODES = ("hooks", "ghost", "ew")  # of Opacus: its default, ghost clipping, and expanded weights


def plan_of(task, network, clients=1):
    """Returns the settings of Opacus's example: 15 epochs, and 240 examples in a step."""
    own = {"name": f"tasks.py:{task}", "parameters": {"network": network}}
    private = {"epsilon": 1.16, "clip_norm": 1.5, "trainings": 15}
    tables = {
        "task": own | {"clients": clients, "validation": 0.0},
        "partition": {"kind": "iid"},
        "training": {"optimizer": "sgd", "learning_rate": 0.25},
        "dp_sgd": private | {"sampling_rate": RATE * clients},
    }
    return Plan.of(fl.Experiment.model_validate(tables), "delta", code=HERE)


def of_fluffle(task, network):
    trainer = make_trainer(plan_of(task, network))
    train = partial(trainer.train, trainer.initial())
    return lambda turn, rate=RATE: train(Job("0", turn, noise=DpSgdNoise(1.3, 0, rate, STEPS)))


def of_opacus(mode, network):
    """Opacus gets its batches by indexing, which is faster than its loader."""
    import torch
    from opacus import PrivacyEngine

    warnings.filterwarnings("ignore", "Full backward hook|Secure RNG")
    task = load_task(plan_of("Torch", network))
    x, y = map(torch.tensor, task.dataset())
    model, loss = task.model(), torch.nn.CrossEntropyLoss()
    model, optimizer, *others = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.25),
        criterion=loss,
        data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 240),
        noise_multiplier=1.3,
        max_grad_norm=1.5,
        grad_sample_mode=mode,
    )
    loss = others[0] if mode == "ghost" else loss

    def train(_):
        for _ in range(STEPS):
            rows = (torch.rand(len(y)) < RATE).nonzero()[:, 0]
            optimizer.zero_grad()
            loss(model(task.preprocess(x[rows])), y[rows]).backward()
            optimizer.step()

    return train


def speed():
    for network in ("perceptron", "cnn"):
        trainings = {task: of_fluffle(task, network) for task in ("Torch", "Keras")}
        trainings |= {f"Opacus, {mode}": of_opacus(mode, network) for mode in MODES}
        seconds = {name: [] for name in trainings}
        for turn in range(8):
            for name, train in trainings.items():
                before = time.process_time()
                train(turn)
                seconds[name].append(time.process_time() - before)
        for name, (_, *warm) in seconds.items():
            ratios = np.divide(warm, seconds["Opacus, ghost"][1:])
            print(
                f"{network}, {name}: {np.median(warm) / STEPS * 1000:.1f} ms of CPU for a step, "
                f"{np.median(ratios):.2f} times that of Opacus's ghost clipping "
                f"({ratios.min():.2f} to {ratios.max():.2f})"
            )


def memory(task):
    train = of_fluffle(task, "perceptron")
    for factor in (1, 10):
        train(1, RATE * factor)
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        print(f"{task}, batches of {240 * factor}: {peak:.0f} MiB at the peak")


def heart(data):
    study = HERE.parents[1] / "examples/heart_private/heart.toml"
    keys = {"clients": 4, "partition": "natural", "residents": [], "validation": 0.0}
    keys |= {"every_updates": 40, "clock": "virtual", "slots": 1, "data": data, "progress": False}
    for epsilon in (1.0, 2.0, 4.0, 8.0):
        keys["dp_sgd.epsilon"] = epsilon
        with TemporaryDirectory() as out:
            runs = (fl.run(study, seed=seed, out=f"{out}/{seed}", **keys) for seed in range(5))
            aucs = [run.summary["metrics"]["auc"] for run in runs]
        print(f"epsilon {epsilon:g}: AUC {np.mean(aucs):.3f} ± {np.std(aucs, ddof=1):.3f}")


def mnist(clients):
    """Averages the clients' models after each epoch, weighted by their noisy counts."""
    plan = plan_of("Torch", "cnn", int(clients))
    print(dp_sgd_noise(plan.dp_sgd, plan.training))
    trainer = make_trainer(plan)
    model = trainer.initial()
    for epoch in range(1, 16):
        results = [trainer.train(model, Job(str(one), epoch)) for one in range(int(clients))]
        counts = np.float32([one.examples for one in results])
        model = {key: np.average([one.tensors[key] for one in results], 0, counts) for key in model}
        print(f"epoch {epoch} of 15")
    print(f"{clients} clients: accuracy {trainer.evaluate(model)[0]['accuracy']:.2%}")


if __name__ == "__main__":
    configure(1)
    {"speed": speed, "memory": memory, "heart": heart, "mnist": mnist}[sys.argv[1]](*sys.argv[2:])
