"""Repeats FedProx's experiment on MNIST: 1,000 devices with two digits each, of which 90 % train
fewer epochs.

    python benchmarks/fedprox/mnist.py

If you repeat a stopped command, it continues. README.md has the results.
"""

import argparse
import statistics
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

import fluffle as fl
from fluffle.worker.datasets import load

if TYPE_CHECKING:
    import keras

DEVICES, TOGETHER, ROUNDS, EPOCHS = 1000, 10, 100, 20
SEEDS = (1, 2, 3, 4, 5)
#: The result of a run is the mean accuracy over this many last rounds.
LAST = 10

COMMON: dict[str, Any] = {
    "experiment": {"versions": ROUNDS},
    "task": {"name": "mnist.py:TwoDigits", "clients": DEVICES},
    "partition": {"kind": "natural"},
    "training": {**{"epochs": EPOCHS, "batch_size": 10, "optimizer": "sgd", "learning_rate": 0.03}},
    "participation": {
        **{"mode": "cohort", "sampling_rate": TOGETHER / DEVICES, "assignment_deadline_s": 1.5}
    },
    "aggregation": {"strategy": "fedavg", "deadline_s": 1.0},
    "evaluation": {"test": "always", "every_updates": 1},
}
#: In each round, exactly nine of ten clients are stragglers.
EXACT = {"devices.exact_of": TOGETHER}
DROPS = {**EXACT, "devices.dropout": 0.9, "devices.dropout_at": "before_training"}
PARTIAL = {**EXACT, "devices.stragglers": 0.9, "devices.straggler_epochs": [1, EPOCHS - 1]}
METHODS: dict[str, dict[str, Any]] = {
    "FedAvg (drops)": DROPS,
    **{f"mu = {mu:g}": {**PARTIAL, "training.proximal_mu": mu} for mu in (0.0, 0.1, 1.0)},
}


class Dealt(NamedTuple):
    """The images of each device, and which of them are for the test."""

    images: NDArray[np.int64]
    owners: NDArray[np.int64]
    tested: NDArray[np.bool_]


def deal(labels: NDArray[Any], devices: int, rng: np.random.Generator) -> Dealt:
    """Distributes the images as data/mnist/generate_niid.py of github.com/litian96/FedProx does.

    Device k has five images of the digit k mod 10 and five of the next digit. Each device then gets
    further images of both digits. The numbers of these images follow a lognormal distribution, as
    long as there are images. A tenth of the device's images, rounded up, is for the test.
    """
    by_digit = [np.flatnonzero(labels == digit) for digit in range(10)]
    taken = np.zeros(10, np.int64)
    own: list[list[NDArray[np.int64]]] = [[] for _ in range(devices)]

    def take(device: int, digit: int, count: int) -> None:
        own[device].append(by_digit[digit][taken[digit] : taken[digit] + count])
        taken[digit] += count

    pairs = [(device, j, (device + j) % 10) for device in range(devices) for j in range(2)]
    for device, _, digit in pairs:
        take(device, digit, 5)
    law = rng.lognormal(0, 2.0, (10, devices // 10, 2))
    spare = np.array([len(images) - devices for images in by_digit])
    sizes = spare[:, None, None] * law / law.sum(axis=(1, 2), keepdims=True)
    for device, j, digit in pairs:
        count = int(sizes[digit, device // 10, j])
        if taken[digit] + count < len(by_digit[digit]):
            take(device, digit, count)
    shuffled = [rng.permutation(np.concatenate(images)) for images in own]
    counts = [len(images) for images in shuffled]
    tested = [np.arange(count) >= int(0.9 * count) for count in counts]
    owners = np.repeat(np.arange(devices), counts)
    return Dealt(np.concatenate(shuffled), owners, np.concatenate(tested))


class TwoDigits(fl.Task):
    """Softmax regression on devices that have two digits each. Every pixel is standardised over
    all 70,000 images.
    """

    def __init__(self, clients: int, seed: int) -> None:
        data = load("mnist")
        x = np.concatenate([data.x_train, data.x_test]).reshape(-1, 784).astype(np.float32)
        self._y = np.concatenate([data.y_train, data.y_test])
        self._x = (x - x.mean(axis=0)) / (x.std(axis=0) + 0.001)
        self._dealt = deal(self._y, clients, np.random.default_rng(seed))
        self._train, self._test = (self._part(tested) for tested in (False, True))
        del self._x, self._y

    def _part(self, tested: bool) -> fl.Examples:
        images = self._dealt.images[self._dealt.tested == tested]
        return fl.Examples(self._x[images], self._y[images])

    def model(self) -> keras.Model:
        import keras

        return keras.Sequential([keras.Input((784,)), keras.layers.Dense(10, "softmax")])

    def dataset(self) -> fl.Examples:
        return self._train

    def test(self) -> fl.Examples:
        return self._test

    def owners(self) -> NDArray[Any]:
        return self._dealt.owners[~self._dealt.tested]


def final(run: fl.Run) -> float:
    """Returns the accuracy on all devices' test images in percent, the mean over the last
    rounds.
    """
    return 100 * float(run.history["accuracy"].dropna().tail(LAST).mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=len(SEEDS))
    parser.add_argument("--out", type=Path, default=Path("runs/fedprox-mnist"))
    options = parser.parse_args()
    seeds = SEEDS[: options.seeds]
    grid = [*METHODS.values()]
    here = Path(__file__).parent
    sweep = fl.sweep(COMMON, grid, seeds=seeds, out=options.out, code=here, slots=1)
    if sweep.failed:
        raise SystemExit(f"{sweep.failed}")
    done = {run.folder.name: final(run) for run in sweep}
    print("| method | accuracy | over FedAvg, seed by seed |\n| --- | --- | --- |")
    first: list[float] = []
    for name, settings in METHODS.items():
        cells = [cell for cell in sweep.plan.cells if cell.settings == settings]
        values = [done[cell.folder] for cell in cells]
        first = first or values
        gains = [a - b for a, b in zip(values, first, strict=True)]
        spread = f" ± {statistics.stdev(values):.1f}" if len(values) > 1 else ""
        told = ", ".join(f"{gain:+.1f}" for gain in gains) if any(gains) else ""
        print(f"| {name} | {statistics.mean(values):.1f}{spread} | {told} |")


if __name__ == "__main__":
    main()
