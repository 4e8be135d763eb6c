"""Examples that come in batches, as ``fit`` takes them: the same ones in the same order for all."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from PIL import Image

pytest.importorskip("tensorflow")

import keras
import tensorflow as tf

import fluffle as fl
from fluffle.schemas import UserError
from fluffle.worker.tasks.task import examples_of
from tests.worker.data.given_examples import X, Y, given, read

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


class Shuffled(keras.utils.PyDataset):  # type: ignore[misc]
    def __len__(self) -> int:
        return 10

    def __getitem__(self, index: int) -> tuple[NDArray[Any], NDArray[Any]]:
        if index == 0:
            self.order = np.random.default_rng().permutation(50)
        rows = self.order[index * 5 : index * 5 + 5]
        return X[rows], Y[rows]


@pytest.mark.parametrize(
    "data",
    [
        tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(50).batch(8),
        tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(50),
        tf.data.Dataset.from_generator(
            lambda: zip(X, Y, strict=True), output_types=(tf.float32, tf.int64)
        ).batch(50),
        Shuffled(),
    ],
    ids=["shuffled", "one by one", "from a generator", "PyDataset"],
)
def test_all_readings_give_the_same_examples_in_the_same_order(data: Any) -> None:
    # When it is read by two processes, say
    first, second = read(data), read(data)
    # Then a number means the same example to both, and none is lost or changed
    assert np.array_equal(first.x, second.x)
    assert np.array_equal(first.y, second.y)
    order, found = np.argsort(X[:, 0]), np.argsort(first.x[:, 0])
    assert np.array_equal(first.x[found], X[order])
    assert np.array_equal(first.y[found], Y[order])
    assert first.x.dtype == np.float32


def test_windows_of_a_time_series_keep_their_order() -> None:
    series = np.arange(44, dtype="float32")
    windows = keras.utils.timeseries_dataset_from_array(series[:-1], series[4:], 4, batch_size=16)
    task = given(windows)
    targets = examples_of(task, "dataset").y
    periods = [targets[task.client_indices(str(client))].tolist() for client in range(5)]
    assert periods == series[4:].reshape(5, 8).tolist()
    # But a task can ask for an arbitrary order
    mixed = examples_of(given(windows, sorts_batches=True), "dataset").y.tolist()
    assert mixed != sorted(mixed) == targets.tolist()


def test_an_order_that_is_fixed_only_within_a_process_is_not_kept() -> None:
    def shuffled_once() -> Any:
        order = np.random.default_rng().permutation(50)
        return tf.data.Dataset.from_tensor_slices((X[order], Y[order])).batch(8)

    def cached(seed: int) -> Any:
        return tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(50, seed).cache().batch(8)

    made_anew = examples_of(given(None, dataset=lambda self: shuffled_once()), "dataset")
    assert made_anew.x.tolist() == read(cached(1)).x.tolist() == read(cached(2)).x.tolist()


def test_a_split_after_a_shuffle_that_repeats_is_read() -> None:
    data = tf.data.Dataset.from_tensor_slices((X, Y))
    shuffled = data.shuffle(50, seed=0, reshuffle_each_iteration=False)
    parts = [read(part.batch(8)).x.tolist() for part in (shuffled.take(10), shuffled.skip(10))]
    assert sorted(parts[0] + parts[1]) == sorted(X.tolist())


def test_text_and_several_inputs_keep_their_names() -> None:
    words = np.array(["a", "longer than all others", "für", "b"])
    parts = {"word": words, "count": np.arange(4)}, np.arange(4.0)
    found = read(tf.data.Dataset.from_tensor_slices(parts).shuffle(4).batch(1))
    assert found.x["word"].tolist() == [words[count] for count in found.x["count"]]
    assert found.y.tolist() == found.x["count"].tolist()


def augmented(x: tf.Tensor, y: tf.Tensor) -> Any:
    noise = tf.numpy_function(np.random.default_rng().normal, [], tf.float64)  # whatever seeds are
    return x + tf.cast(noise, tf.float32), y


def ragged(index: tf.Tensor, y: tf.Tensor) -> Any:
    return tf.RaggedTensor.from_tensor(tf.zeros([1, 2])), y


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda data: data.repeat(), "that never ends. Remove repeat()"),
        (lambda data: data.map(augmented), "each time it is read. If the cause is random augm"),
        (lambda data: data.shuffle(50).take(10), r"shuffled before take\(\) or skip\(\)"),
        (lambda data: data.shuffle(50).skip(40), "reshuffle_each_iteration=False"),
        (lambda data: data.map(lambda x, y: (x, y, 1.0)), "returned batches of 3 parts"),
        (lambda data: data.map(lambda x, y: x), "returned batches of an array"),
        (lambda data: data.map(ragged), "Make these tensors dense"),
        (lambda data: data.take(0), "that has no batches"),
    ],
)
def test_what_cannot_be_dealt_out_is_refused(change: Callable[[Any], Any], says: str) -> None:
    data = change(tf.data.Dataset.from_tensor_slices((X, Y))).batch(8)
    with pytest.raises(UserError, match=says) as raised:
        read(data)
    assert "\n" not in str(raised.value)


def test_batches_of_several_lengths_are_refused() -> None:
    data = tf.data.Dataset.range(1, 4).map(lambda n: (tf.zeros([2, n]), tf.zeros([2])))
    with pytest.raises(UserError, match="Pad or cut the examples"):
        read(data)


@pytest.mark.parametrize("name", ["owners", "sample_weights"])
def test_nothing_else_may_go_by_an_order_that_is_another_each_time(name: str) -> None:
    data = tf.data.Dataset.from_tensor_slices((X, Y)).batch(8)
    with pytest.raises(
        UserError, match=rf"{name}\(\) depends on the order\. Return arrays from dataset"
    ):
        examples_of(given(data, **{name: lambda self: np.zeros(50, int)}), "dataset")
    name = name.removesuffix("s") if name == "sample_weights" else name
    with pytest.raises(UserError, match=f"{name}= has one entry for each example"):
        fl.keras_task(keras.Sequential(), data, data, **{name: np.zeros(50, int)})


def test_a_script_with_a_folder_of_images_is_federated_as_it_stands(tmp_path: Path) -> None:
    # Given what a script has that reads images as Keras's guides do
    for number in range(40):
        path = tmp_path / "images" / ("dark" if number % 2 else "light") / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), number if number % 2 else 255 - number).save(path)
    both = keras.utils.image_dataset_from_directory(
        *(tmp_path / "images",),
        **{"image_size": (8, 8), "color_mode": "grayscale", "batch_size": 7, "verbose": False},
        **{"validation_split": 0.25, "subset": "both", "seed": 1},
    )
    model = keras.Sequential(
        [keras.Input((8, 8, 1)), keras.layers.Rescaling(1 / 255), keras.layers.Flatten(),
         keras.layers.Dense(2, "softmax")]
    )  # fmt: skip
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
    # When it is federated
    run = fl.run(
        task=fl.keras_task(model, *both), clients=3, versions=40, epochs=5, learning_rate=0.01,
        out=tmp_path / "run", clock="virtual", slots=1,
    )  # fmt: skip
    # Then it learns
    assert run.accuracy == 1.0
