"""A program that follows the manual needs none of the code for earlier releases."""

import cProfile

import pytest

import fluffle as fl
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.checks.held_out import held_out_warnings
from fluffle.worker.data import earlier
from fluffle.worker.tasks.data_description import describe
from fluffle.worker.tasks.per_client_metrics import client_names
from fluffle.worker.tasks.task import examples_of


def read(file, **more):
    return fl.read_csv(file, target="y", client="ward", group="id", **more)


def by_split(folder):
    return read(folder / "train.csv", standardize=True).split(test=0.3)


def by_like(folder):
    train = read(folder / "train.csv", standardize=True)
    return train, read(folder / "test.csv", like=train)


def taken_apart(folder):
    train, test = by_split(folder)
    return train, (test.x, test.y)


@pytest.mark.parametrize("way", [by_split, by_like, taken_apart])
def test_only_a_result_that_is_taken_apart_needs_it(way, tmp_path):
    rows = "".join(f"{n},{'ab'[n % 2]},{n % 7},{'uvw'[n % 3]}\n" for n in range(60))
    (tmp_path / "train.csv").write_text(f"id,ward,x,y\n{rows}")
    (tmp_path / "test.csv").write_text("id,ward,x,y\n90,a,1,w\n91,b,2,v\n")
    with cProfile.Profile() as profile:
        train, test = way(tmp_path)
        methods = {
            "dataset": lambda _: train,
            "test": lambda _: test,
            "owners": lambda _: train.owners,
        }
        task = type("Mine", (fl.Task,), {**methods, "model": None})(
            2, PartitionTable(kind="natural"), 0
        )
        examples_of(task, "test")
        list(held_out_warnings(task))
        assert describe(task, DataDescription()).of_model.classes == ("u", "v", "w")
        assert client_names(task) == ["a", "b"]
    files = {getattr(call.code, "co_filename", "") for call in profile.getstats()}
    assert (earlier.__file__ in files) == (way is taken_apart)
