"""Data sets of the Hugging Face hub, read by the real library from small repositories on disk.

The library takes a folder in the current folder for a repository of the same name. So these tests
use the hub's names, and send no request.
"""

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.worker import datasets
from fluffle.worker.tasks.built_in import keras_tasks
from tests.hub import without_hub

library = pytest.importorskip("datasets")
Image = pytest.importorskip("PIL.Image")

pytestmark = pytest.mark.extras

TRAIN = 36
TEST = 4
#: For each data set of colour photos: its repository, configuration, columns and classes.
PHOTOS = {
    "cifar100": ("uoft-cs/cifar100", "cifar100", "img", "fine_label", 100),
    "svhn": ("ufldl-stanford/svhn", "cropped_digits", "image", "label", 10),
    "cinic10": ("flwrlabs/cinic10", "default", "image", "label", 10),
}


@pytest.fixture(autouse=True)
def empty_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    without_hub(monkeypatch, tmp_path / "library")
    monkeypatch.setenv("FLUFFLE_DATA", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    keras_tasks._opened.cache_clear()
    yield
    keras_tasks._opened.cache_clear()


def publish(name: str, config: str = "default", **splits: dict[str, Any]) -> None:
    """Write a repository as the hub has it: a card, and a Parquet file for each split.

    A column that is a pair has its values and its feature.
    """
    card = f"---\nconfigs:\n- config_name: {config}\n  data_files:\n"
    Path(name, config).mkdir(parents=True)
    for split, columns in splits.items():
        typed = {key: cells for key, cells in columns.items() if isinstance(cells, tuple)}
        rows = library.Dataset.from_dict(columns | {key: pair[0] for key, pair in typed.items()})
        for key, (_, feature) in typed.items():
            rows = rows.cast_column(key, feature)
        rows.to_parquet(f"{name}/{config}/{split}-00000-of-00001.parquet")
        card += f"  - split: {split}\n    path: {config}/{split}-*\n"
    Path(name, "README.md").write_text(card + "---\n")


def labels(values: Any, count: int) -> tuple[list[int], Any]:
    return [*map(int, values)], library.ClassLabel(num_classes=count)


def small(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the recipe expect as few examples as the repositories of these tests have."""
    recipe = datasets.recipe(name)
    arrays = {
        field: wanted._replace(shape=(TRAIN if "train" in field else TEST, *wanted.shape[1:]))
        for field, wanted in recipe.arrays.items()
    }
    monkeypatch.setitem(datasets.RECIPES, name, replace(recipe, arrays=arrays))


def publish_photos(name: str) -> tuple[np.ndarray, np.ndarray]:
    """Returns the pictures and their labels. The first picture is grey, as some in CINIC-10 are."""
    repository, config, x, y, classes = PHOTOS[name]
    pixels = np.random.default_rng(0).integers(256, size=(TRAIN + TEST, 32, 32, 3), dtype=np.uint8)
    pixels[0] = pixels[0, :, :, :1]
    pictures = [Image.fromarray(pixels[0, :, :, 0]), *map(Image.fromarray, pixels[1:])]
    targets = np.arange(TRAIN + TEST) * 7 % classes
    parts = {"train": slice(TRAIN), "test": slice(TRAIN, None)}
    splits = {k: {x: pictures[at], y: labels(targets[at], classes)} for k, at in parts.items()}
    publish(repository, config, **splits)
    return pixels, targets


def publish_characters() -> None:
    """Two writers take turns. A picture's pixels are its number, and its class is half of that."""
    numbers = np.arange(TRAIN + TEST)
    columns = {
        "image": [Image.new("L", (28, 28), int(number)) for number in numbers],
        "writer_id": [f"f000{number % 2}_14" for number in numbers],
        "hsf_id": [0] * len(numbers),
        "character": labels(numbers // 2, 62),
    }
    publish("flwrlabs/femnist", train=columns)


@pytest.mark.parametrize("name", PHOTOS)
def test_photos_keep_their_pixels_and_labels(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pixels, targets = publish_photos(name)
    small(name, monkeypatch)
    train, test = fl.load_data(name)
    np.testing.assert_array_equal(np.concatenate([train.x, test.x]), pixels)
    assert [*train.y, *test.y] == targets.tolist()
    assert len(train.classes) == PHOTOS[name][-1]


def test_each_writer_is_a_client_with_test_examples(monkeypatch: pytest.MonkeyPatch) -> None:
    publish_characters()
    small("femnist", monkeypatch)
    Path("flwrlabs").rename("elsewhere")
    datasets.fetch("femnist", brought=Path("elsewhere/femnist"))
    train, test = fl.load_data("femnist")
    assert sorted([*train.x[:, 0, 0], *test.x[:, 0, 0]]) == [*range(TRAIN + TEST)]
    writers = set()
    for part, count in ((train, TRAIN), (test, TEST)):
        numbers = part.x[:, 0, 0]
        assert part.y.tolist() == (numbers // 2).tolist()
        assert np.bincount(part.owners).tolist() == [count / 2] * 2
        writers |= set(zip(part.owners.tolist(), (numbers % 2).tolist(), strict=True))
    assert len(writers) == len(train.clients) == 2


def test_a_repository_with_other_examples_is_refused() -> None:
    publish_photos("svhn")
    with pytest.raises(fl.UserError, match=r"x_train does not match svhn: uint8\[36, 32, 32, 3\]"):
        fl.load_data("svhn")


def test_without_the_hub_the_error_names_the_way_out() -> None:
    with pytest.raises(fl.UserError, match=r"flwrlabs/cinic10 .* fetch cinic10 --from PATH"):
        fl.load_data("cinic10")


def test_without_the_library_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "datasets", None)
    with pytest.raises(fl.UserError, match=r"^data sets of .* -m pip install 'fluffle\[hub\]'$"):
        fl.load_data("svhn")


@pytest.mark.parametrize(
    ("task", "keys"),
    [
        ("cifar100-resnet18-bn", {"clients": 9, "sampling_rate": 0.1}),
        ("femnist-cnn", {"clients": 2, "partition": "natural", "by_client": True}),
    ],
)
def test_a_task_trains_on_them(
    task: str, keys: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("torch")
    name = task.partition("-")[0]
    publish_characters() if name == "femnist" else publish_photos(name)
    small(name, monkeypatch)
    run = fl.run(
        task=task, versions=1, strategy="fedavg", mode="cohort", clock="virtual", slots=1,
        out="run", progress=False, **keys,
    )  # fmt: skip
    first, last = run.weights(0), run.weights(1)
    assert not any(np.array_equal(first[name], last[name]) for name in first)
    assert np.isfinite(run.loss)


def test_any_data_set_is_read_with_a_column_as_client() -> None:
    publish_characters()
    data = fl.read_hub(
        "flwrlabs/femnist", x="image", y="character", client="writer_id", split="train[:4]",
        size=(2, 3), color_mode="grayscale",
    )  # fmt: skip
    assert (data.x.shape, data.x[:, 0, 0, 0].tolist()) == ((4, 2, 3, 1), [0, 1, 2, 3])
    assert (data.y.tolist(), len(data.classes)) == ([0, 0, 1, 1], 62)
    assert (data.owners.tolist(), data.clients) == ([0, 1, 0, 1], ("f0000_14", "f0001_14"))
    assert data.understood.endswith("2 clients by writer_id; left out: hsf_id")


@pytest.fixture
def mixed() -> None:
    columns = {
        "age": [30, 40, 50],
        "weight": [60.5, 70.5, 80.5],
        "text": ["good", "bad", "good"],
        "site": [10, 9, 10],
        "mood": ([1, 0, 1], library.ClassLabel(names=["sad", "glad"])),
        "grid": (np.arange(12).reshape(3, 2, 2).tolist(), library.Array2D((2, 2), "float32")),
        "tokens": [[1, 2], [3, 4], [5, 6]],
        "ragged": [[1], [2, 3], []],
        "gaps": [1.0, None, 2.0],
        "hidden": ([-1, -1, -1], library.ClassLabel(names=["sad", "glad"])),
        "record": [{"a": 1}] * 3,
        "sizes": [Image.new("L", (side, side)) for side in (2, 2, 3)],
        "deep": [Image.new("I;16", (2, 2), 4000)] * 3,
        "damaged": ([{"bytes": b"no picture", "path": None}] * 3, library.Image()),
    }
    publish("me/mixed", train=columns)


@pytest.mark.usefixtures("mixed")
def test_numbers_texts_and_lists_are_read() -> None:
    table = fl.read_hub("me/mixed", x=["weight", "age"], y="text", client="site")
    assert (table.x[0].tolist(), table.columns) == ([60.5, 30], ("weight", "age"))
    assert (table.y.tolist(), table.classes) == ([1, 0, 1], ("bad", "good"))
    assert (table.owners.tolist(), table.clients) == ([1, 0, 1], ("9", "10"))
    texts = fl.read_hub("me/mixed", x="text", y="mood", classes=["glad", "sad"])
    assert (texts.x.tolist(), texts.y.tolist()) == (["good", "bad", "good"], [0, 1, 0])
    lists = fl.read_hub("me/mixed", x="grid", y="tokens", split="train[1:]")
    assert (lists.x[0].tolist(), lists.y.tolist()) == ([[4, 5], [6, 7]], [[3, 4], [5, 6]])


@pytest.mark.usefixtures("mixed")
def test_what_cannot_be_read_is_refused_by_its_name() -> None:
    refused: list[tuple[dict[str, Any], str]] = [
        ({"x": "height"}, "has no column 'height'. Its columns are age, weight"),
        ({"x": "ragged"}, "'ragged' has lists of different lengths"),
        ({"x": "gaps"}, "'gaps' has empty cells"),
        ({"y": "hidden"}, "'hidden' has examples without a label"),
        ({"x": "record"}, "'record' has neither numbers nor texts"),
        ({"x": "sizes"}, "'sizes' has pictures of several sizes"),
        ({"x": "deep"}, "'deep' has pictures with more than 8 bits"),
        ({"x": "damaged"}, "'damaged' has a damaged picture"),
        ({"x": ["age", "text"]}, "'text' does not have one number per example"),
        ({"x": ["age", "mood"]}, "not the target 'mood'"),
        ({"client": "tokens"}, "'tokens' has lists"),
        ({"size": (2, 2)}, "only for pictures"),
        ({"split": "test"}, r"me/mixed \(test\) cannot be loaded: .*train"),
    ]
    for arguments, why in refused:
        with pytest.raises(fl.UserError, match=why):
            fl.read_hub("me/mixed", **{"x": "age", "y": "mood", **arguments})


def test_one_file_of_this_machine_is_read_without_its_neighbours() -> None:
    Path("rows [1].jsonl").write_text('{"x": [1, 2], "label": 0}\n{"x": [3, 4], "label": 1}\n')
    Path("train.jsonl").write_text('{"x": [5, 6], "label": 1}\n')
    assert fl.read_hub("rows [1].jsonl", x="x", y="label").x.tolist() == [[1, 2], [3, 4]]
