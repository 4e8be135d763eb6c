"""Compares the final accuracy of exact and rounded transfers. Needs PyTorch, Transformers and PEFT.

python benchmarks/links/accuracy.py [--models cnn lora …] [--seeds 0 1 …] [--bits 8]

Four clients learn Fashion-MNIST with the default strategy, under the virtual clock. Transfers take
no time, so the two runs of a seed have the same events. The bits include the first, whole models.
"""

import argparse
import statistics
import tempfile
from collections.abc import Callable
from typing import NamedTuple

import torch
from peft import LoraConfig, get_peft_model
from tables import mean_with_error, print_head, print_row
from torch import nn
from transformers import AutoModel, logging

import fluffle as fl

CLASSES = 10
TEST_EXAMPLES = 4000


class Classifier(nn.Module):
    """A pretrained model for coloured images, and a new head."""

    def __init__(self, body: nn.Module, features: int) -> None:
        super().__init__()
        self.body = body
        self.head = nn.Linear(features, CLASSES)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        coloured = images.repeat(1, 3, 1, 1).contiguous(memory_format=torch.channels_last)
        return self.head(self.body(coloured).pooler_output.flatten(1))


def perceptron() -> nn.Module:
    hidden = [nn.Linear(784, 1250), nn.ReLU(), nn.Linear(1250, 1200), nn.ReLU()]
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(1200, CLASSES))


def cnn() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, stride=2),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 6 * 6, 128),
        nn.ReLU(),
        nn.Linear(128, CLASSES),
    )


def resnet() -> nn.Module:
    """The first two stages of a pretrained ResNet-50. All their weights learn."""
    body = AutoModel.from_pretrained("microsoft/resnet-50")
    body.encoder.stages = body.encoder.stages[:2]
    return Classifier(body, features=512)


def lora() -> nn.Module:
    """The first three blocks of a pretrained DINOv2, with adapters whose B begins at 0."""
    body = AutoModel.from_pretrained("facebook/dinov2-small")
    body.encoder.layer = body.encoder.layer[:3]
    adapted = get_peft_model(body, LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    return Classifier(adapted, features=384)


class Recipe(NamedTuple):
    model: Callable[[], nn.Module]
    optimizer: str
    learning_rate: float
    examples: int
    versions: int


RECIPES = {
    "mlp": Recipe(perceptron, "sgd", 0.05, examples=3000, versions=18),
    "cnn": Recipe(cnn, "adam", 0.001, examples=3000, versions=30),
    "resnet": Recipe(resnet, "adam", 0.001, examples=1000, versions=12),
    "lora": Recipe(lora, "adam", 0.001, examples=1000, versions=15),
}


class Result(NamedTuple):
    """The last version's accuracy, and the bits for each training and weight that travels."""

    percent: float
    down: float
    up: float

    def __str__(self) -> str:
        return f"{self.percent:.2f} %, {self.down:.2f} + {self.up:.2f} bits"


def examples(data: fl.ClientData, count: int) -> tuple[torch.Tensor, torch.Tensor]:
    pixels = torch.tensor(data.x[:count]).view(count, 1, 28, 28) / 255
    return (pixels - 0.29) / 0.35, torch.tensor(data.y[:count]).long()


def measure(recipe: Recipe, seed: int, bits: int | str | None) -> Result:
    train, test = fl.load_data("fashion-mnist")
    task = fl.torch_task(
        recipe.model,
        examples(train, recipe.examples),
        examples(test, TEST_EXAMPLES),
        loss=nn.CrossEntropyLoss(),
    )
    tables = {
        "experiment": {"seed": seed, "versions": recipe.versions},
        "participation": {"once_per_version": True},
        "devices": {"client_delays_s": [[5 + client / 2, 0.1] for client in range(4)]},
        "evaluation": {"every_updates": 1_000_000},  # only the last version
        "transfer": {"bits": bits} if bits else {},
    }
    with tempfile.TemporaryDirectory() as folder:
        run = fl.run(
            tables,
            task=task,
            clients=4,
            validation=0,
            partition="dirichlet-by-class",
            optimizer=recipe.optimizer,
            learning_rate=recipe.learning_rate,
            batch_size=40,
            clock="virtual",
            slots=1,
            progress=False,
            out=f"{folder}/run",
        )
        history = run.history
        sent = history.updates.sum() * sum(array.size for array in run.weights().values())
    down, up = 8 * history[["bytes_down", "bytes_up"]].sum() / sent
    return Result(100 * history.accuracy.iloc[-1], down, up)


def compare(name: str, seeds: list[int], bits: int | str) -> None:
    """Print a row for each seed, and one with the means."""
    exact, rounded, differences = [], [], []
    for seed in seeds:
        rounded.append(measure(RECIPES[name], seed, bits))
        exact.append(measure(RECIPES[name], seed, None))
        differences.append(rounded[-1].percent - exact[-1].percent)
        print_row(name, seed, exact[-1], rounded[-1], f"{differences[-1]:+.2f}")
    if len(seeds) > 1:
        print_row(name, "mean", mean(exact), mean(rounded), mean_with_error(differences))


def mean(results: list[Result]) -> Result:
    return Result(*map(statistics.fmean, zip(*results, strict=True)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=RECIPES, default=[*RECIPES])
    parser.add_argument("--seeds", nargs="+", type=int, default=[*range(5)])
    parser.add_argument("--bits", default="auto", help="the value of transfer.bits")
    options = parser.parse_args()
    bits = int(options.bits) if options.bits.isdigit() else options.bits
    torch.set_num_threads(1)
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    print_head("model", "seed", "exact: accuracy, down + up", f"bits = {bits}", "points gained")
    for name in options.models:
        compare(name, options.seeds, bits)


if __name__ == "__main__":
    main()
