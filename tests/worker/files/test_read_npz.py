"""Arrays in files as people save them: under other names, turned, of objects, or empty."""

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle import read_npz
from fluffle.schemas import UserError

X, Y = np.arange(12.0).reshape(4, 3), np.array([0, 1, 2, 1])


def save(path: Path, *arrays: Any, **named: Any) -> Path:
    np.savez(path, *arrays, **named)
    return path


@pytest.mark.parametrize(
    "named",
    [
        {"X": X, "Y": Y},
        {"x_train": X, "y_train": Y, "x_test": X[:1], "y_test": Y[:1]},
        {"test_images": X[:1], "train_images": X, "train_labels": Y, "test_labels": Y[:1]},
        {"data": X, "labels": Y},
        {"features": X, "target": Y, "feature_names": np.array(["a", "b", "c"])},
        {"images": X, "y": Y},
    ],
    ids=lambda named: " ".join(named),
)
def test_arrays_have_the_names_that_people_give_them(tmp_path: Path, named: dict[str, Any]) -> None:
    data = read_npz(save(tmp_path / "all.npz", **named))
    assert (data.x.tolist(), data.y.tolist()) == (X.tolist(), Y.tolist())


def test_arrays_without_names_are_inputs_and_targets_in_this_order(tmp_path: Path) -> None:
    data = read_npz(save(tmp_path / "all.npz", X, Y))
    assert (data.x.tolist(), data.y.tolist()) == (X.tolist(), Y.tolist())


def test_the_test_part_goes_together(tmp_path: Path) -> None:
    path = save(tmp_path / "all.npz", x_train=X, y_train=Y, x_test=X[:2], y_test=Y[:2])
    assert read_npz(path, x="x_test").y.tolist() == [0, 1]


def test_the_line_says_which_arrays_were_read(tmp_path: Path) -> None:
    path = save(tmp_path / "all.npz", X=X, labels=Y, who=list("abab"), ids=[1])
    assert read_npz(path, client="who").understood == (
        "all.npz: 4 examples; input X of 3; target labels (whole numbers from 0 to 2); "
        "2 clients by who; left out: ids"
    )
    sites = tmp_path / "sites"
    sites.mkdir()
    save(sites / "a.npz", x=X, y=Y * 0.5)
    save(sites / "b.npz", X_train=X, Y_train=Y, x_test=X)
    (sites / "notes.txt").write_text("mine")
    assert read_npz(sites).understood == (
        "sites: 8 examples; input x of 3; target y (a number); 2 clients by file; "
        "left out: notes.txt, array x_test"
    )


@pytest.mark.parametrize(
    ("named", "says"),
    [
        (
            {"data": X, "images": X, "y": Y},
            "has several arrays that can be x. Its arrays: data, images",
        ),
        (
            {"spectra": X, "age": Y},
            "has no array 'x'. Its arrays: spectra, age. Name the arrays to use",
        ),
        ({}, "has no array 'x'. Its arrays: none"),
        (
            {"x": X.T, "y": Y},
            "3 examples in x, but 4 in y. The first axis must be the examples: save np.moveaxis",
        ),
        ({"x": X[:0], "y": Y[:0]}, "has no examples: the array 'x' has shape (0, 3)"),
        ({"x": X, "y": 3}, "the array 'y' is one value, not a list of examples"),
        (
            {"x": np.array([[1], [1, 2]], object), "y": [0, 1]},
            "the array 'x' has Python objects, which Fluffle does not read from files. Save",
        ),
        ({"x": X, "y": np.array(["a", "b", "a", "b"], object)}, "or y.astype(str) for words"),
    ],
)
def test_arrays_that_cannot_be_examples_are_named(
    tmp_path: Path, named: dict[str, Any], says: str
) -> None:
    with pytest.raises(UserError, match=re.escape(says)) as raised:
        read_npz(save(tmp_path / "a.npz", **named))
    assert "\n" not in str(raised.value)


def test_a_damaged_array_is_not_taken_for_objects_because_of_its_name(tmp_path: Path) -> None:
    path = save(tmp_path / "a.npz", x=X, pickles=Y)
    content = path.read_bytes()
    path.write_bytes(content.replace(Y.tobytes(), Y[::-1].tobytes()))
    with pytest.raises(UserError, match=r"a\.npz cannot be read as \.npz: Bad CRC-32"):
        read_npz(path, y="pickles")


def test_clients_whose_targets_are_of_two_kinds_are_refused(tmp_path: Path) -> None:
    save(tmp_path / "a.npz", x=X, y=Y)
    save(tmp_path / "b.npz", x=X, y=list("abab"))
    with pytest.raises(UserError, match=r"targets are words in b\.npz, but numbers in a\.npz"):
        read_npz(tmp_path)
    np.save(tmp_path / "c.npy", X)
    with pytest.raises(UserError, match=r"has one array, but inputs and targets are needed"):
        read_npz(tmp_path / "c.npy")
