"""Fluffle's own tasks for PyTorch have the networks and the augmentation of the literature."""

from pathlib import Path

import pytest

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.tasks.built_in.torch_tasks import TORCH_TASKS

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.extras


def task_of(name: str) -> fl.TorchTask:
    return TORCH_TASKS[name](1, PartitionTable(), 0)


@pytest.mark.parametrize(
    ("name", "example", "outputs", "parameters", "statistics"),
    [
        ("cifar10-resnet18-bn", (32, 32, 3), (10,), 11_173_962, 60),
        ("cifar100-resnet18-gn", (32, 32, 3), (100,), 11_220_132, 0),
        ("femnist-cnn", (28, 28), (62,), 6_603_710, 0),
        ("shakespeare-lstm", (80,), (76, 80), 818_860, 0),
    ],
)
def test_a_network_has_its_known_size(
    name: str, example: tuple[int, ...], outputs: tuple[int, ...], parameters: int, statistics: int
) -> None:
    task = task_of(name)
    model = task.model()
    x = torch.ones(2, *example, dtype=torch.uint8)
    assert model(task.preprocess(task.augment(x))).shape == (2, *outputs)
    assert sum(weight.numel() for weight in model.parameters()) == parameters
    assert len([*model.buffers()]) == statistics


@pytest.mark.parametrize(("data", "columns"), [("cifar10", [10, 21]), ("svhn", [10])])
def test_pictures_move_by_four_pixels_and_digits_are_not_mirrored(
    data: str, columns: list[int]
) -> None:
    pictures = torch.zeros(3000, 32, 32, 3, dtype=torch.uint8)
    pictures[:, 12, 10, 1] = 255
    torch.manual_seed(0)
    found = task_of(f"{data}-resnet18-gn").augment(pictures).nonzero().tolist()
    assert [picture for picture, *_ in found] == [*range(3000)]
    moves = range(-4, 5)
    assert {tuple(place) for _, *place in found} == {
        (12 + down, column + right, 1) for column in columns for down in moves for right in moves
    }


@pytest.mark.slow
@pytest.mark.network
def test_the_lstm_learns_the_plays(tmp_path: Path) -> None:
    run = fl.run(
        task="shakespeare-lstm", clients=2, partition="natural", versions=1, mode="cohort",
        steps=15, batch_size=4, learning_rate=0.005, examples=32, clock="virtual", slots=1,
        out=tmp_path, progress=False,
    )  # fmt: skip
    assert run.loss < 3.6  # guessing among 76 characters gives 4.3
