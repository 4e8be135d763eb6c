"""Compares the default with rounds for ResNets, whose batch normalisation has running statistics.

    python benchmarks/defaults/engines.py [keras] [torch] [pretrained] [KEY=VALUE …]

The keys are only for the default's runs, such as seed=1. The last two models need
PyTorch, and the pretrained one a download from Hugging Face.
"""

import math
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

import fluffle as fl

CLASSES = 10
#: A result is the mean of the evaluations in this last part of a run.
LAST = 1 / 3
#: Only ``fedbuff`` has Nesterov's momentum. Its clients count equally, whatever their sizes.
MOMENTA = (
    {"strategy": "fedavgm", "server_beta_1": 0.5},
    {"strategy": "fedavgm", "server_beta_1": 0.8},
    {"strategy": "fedbuff", "server_optimizer": "nesterov", "server_beta_1": 0.8},
)


@dataclass(frozen=True)
class Situation:
    title: str
    #: For each client: its part of the examples, and the seconds of a training.
    sizes: tuple[int, ...]
    seconds: tuple[float, ...]
    #: The time of a run.
    minutes: float
    #: How many clients leave after two turns.
    leavers: int = 0
    #: Whether each client's images have their own contrast and brightness.
    has_scanners: bool = False

    def data(self):
        """Returns the training examples, the test examples, and the owners of the former."""
        rng = np.random.default_rng(0)
        clients = len(self.sizes)
        contrast = rng.permutation(np.geomspace(0.6, 1.6, clients))
        brightness = rng.permutation(np.linspace(-0.3, 0.3, clients))
        pairs, owners = [], []
        for part in fl.load_data("digits"):
            own = rng.choice(clients, len(part.y), p=np.divide(self.sizes, sum(self.sizes)))
            x = part.x.reshape(-1, 8, 8) / 16
            if self.has_scanners:
                x = x * contrast[own, None, None] + brightness[own, None, None]
            pairs.append((x.astype(np.float32), part.y.astype(np.int64)))
            owners.append(own)
        return *pairs, owners[0]

    def devices(self, folder: Path) -> dict:
        ends = [
            1.5 * seconds if client < self.leavers else 10**6
            for client, seconds in enumerate(self.seconds)
        ]
        trace = folder / "online.csv"
        rows = (f"{client},0,{end}\n" for client, end in enumerate(ends))
        trace.write_text("client,start,end\n" + "".join(rows))
        delays = [[seconds, 0.0] for seconds in self.seconds]
        return {"client_delays_s": delays, "availability": "trace", "trace": str(trace)}


LEAVING = Situation("2 of 10 leave", (1,) * 10, (10.0,) * 10, 4, leavers=2)
SITUATIONS = [
    LEAVING,
    Situation("3 of 10 are slow", (1,) * 10, (10.0,) * 7 + (30.0, 60.0, 120.0), 4),
    Situation("4 scanners", (1, 1, 1, 5), (10.0, 12.0, 15.0, 40.0), 6, has_scanners=True),
]


def keras_resnet():
    import keras
    from keras import layers

    def convolved(x, width):
        # Keras's default of 0.99 needs thousands of steps, in rounds too.
        normalise = layers.BatchNormalization(momentum=0.9)
        return normalise(layers.Conv2D(width, 3, padding="same", use_bias=False)(x))

    images = keras.Input((8, 8))
    x = layers.ReLU()(convolved(layers.Reshape((8, 8, 1))(images), 16))
    for _ in range(2):
        x = layers.ReLU()(x + convolved(layers.ReLU()(convolved(x, 16)), 16))
        x = layers.MaxPool2D()(x)
    x = layers.GlobalAveragePooling2D()(x)
    return keras.Model(images, layers.Dense(CLASSES, activation="softmax")(x))


def task_and_rate(model: str, situation: Situation):
    """Returns the task, and Adam's learning rate."""
    train, test, owners = situation.data()
    if model == "keras":
        return fl.keras_task(keras_resnet, train, test, owners=owners), 0.01
    import resnets

    if model == "torch":
        return fl.torch_task(resnets.small, train, test, owners=owners), 0.01
    return fl.torch_task(resnets.pretrained, train, test, owners=owners), 0.0001


def simulate(folder: Path, model: str, situation: Situation, **keys) -> fl.Run:
    task, rate = task_and_rate(model, situation)
    folder.mkdir()
    keys |= {"task": task, "partition": "natural", "clients": len(situation.sizes)}
    keys |= {"devices": situation.devices(folder), "max_minutes": situation.minutes}
    keys |= {"optimizer": "adam", "learning_rate": rate, "versions": 1000, "every_updates": 10}
    keys |= {"evaluation.test": "always"}
    return fl.run(clock="virtual", slots=1, out=folder / "run", progress=False, **keys)


def tuned(folder: Path, model: str, situation: Situation) -> float:
    """Returns the best accuracy of rounds with momentum, which may leave out slow clients."""
    clients = len(situation.sizes)
    quorums = {clients, math.ceil(clients / 1.3) if np.ptp(situation.seconds) else clients}
    keys = {"mode": "cohort", "stop_stale": True}
    runs = [
        simulate(folder / f"{number}-{n}", model, situation, quorum=n, **keys, **momentum)
        for number, momentum in enumerate(MOMENTA)
        for n in quorums
    ]
    return max(map(accuracy, runs))


def accuracy(run: fl.Run) -> float:
    history = run.history.dropna(subset="accuracy")
    return 100 * history.accuracy[history.time_s >= (1 - LAST) * history.time_s.max()].mean()


def too_long(run: fl.Run) -> int:
    return (run.summary["updates_rejected"] or {}).get("too_long", 0)


def main(*arguments: str) -> None:
    keys = dict(argument.split("=") for argument in arguments if "=" in argument)
    keys = {key: int(value) if value.isdigit() else value for key, value in keys.items()}
    models = [argument for argument in arguments if "=" not in argument]
    print("| model | clients | rounds | tuned rounds | default | too long |")
    for model in models or ("keras", "torch", "pretrained"):
        for situation in SITUATIONS:
            with TemporaryDirectory() as name:
                in_rounds = {"strategy": "fedavg", "mode": "cohort"}
                rounds = simulate(Path(name, "rounds"), model, situation, **in_rounds)
                default = simulate(Path(name, "default"), model, situation, **keys)
                print(
                    f"| {model} | {situation.title} | {accuracy(rounds):.1f} "
                    f"| {tuned(Path(name), model, situation):.1f} "
                    f"| {accuracy(default):.1f} | {too_long(default)} |",
                    flush=True,
                )


if __name__ == "__main__":
    main(*sys.argv[1:])
