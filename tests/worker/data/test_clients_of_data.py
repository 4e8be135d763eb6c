"""Clients that a reader found in a file are those of a run, with no key to set."""

import logging
from typing import Any

import numpy as np
import pytest

from fluffle import ClientData, Task, keras_task
from fluffle.config.python_arguments import resolve
from fluffle.schemas.tables.task_and_partition import PartitionTable


def data(*clients: str) -> ClientData:
    """An example of each client."""
    count = len(clients)
    return ClientData.by_name(np.ones((count, 2)), np.arange(count), np.array(clients), "a.csv")


WARDS = data("north", "south", "north", "west")


def dealt(task: Any, **settings: Any) -> tuple[int, str]:
    experiment = resolve({}, {"task": task, **settings}).experiment
    return experiment.task.clients, experiment.partition.kind


@pytest.mark.parametrize(
    ("settings", "clients", "kind"),
    [
        ({}, 3, "natural"),
        ({"partition": "natural"}, 3, "natural"),
        ({"partition": "natural", "quorum": 3}, 3, "natural"),
        ({"clients": 2}, 2, "contiguous"),
        ({"partition": "natural", "clients": 2}, 2, "natural"),
        ({"partition": "iid"}, 10, "iid"),
    ],
)
def test_each_client_in_the_file_is_one_of_the_run_unless_it_says_otherwise(
    settings: dict[str, Any], clients: int, kind: str
) -> None:
    assert dealt(keras_task(lambda: None, WARDS, WARDS), **settings) == (clients, kind)


def test_owners_that_a_script_gives_are_counted_where_they_are_asked_for(
    caplog: pytest.LogCaptureFixture,
) -> None:
    task = keras_task(lambda: None, WARDS.examples, WARDS.examples, owners=[0, 1, 1, 0])
    assert dealt(task, partition="natural") == (2, "natural")
    assert not caplog.messages
    assert dealt(task) == (10, "contiguous")
    assert caplog.messages == ["owners= has no effect without partition='natural'"]
    assert dealt(keras_task(lambda: None, WARDS.examples, WARDS.examples)) == (10, "contiguous")


def test_clients_of_the_data_that_a_number_replaces_are_said(
    caplog: pytest.LogCaptureFixture,
) -> None:
    task = keras_task(lambda: None, WARDS, WARDS)
    dealt(task, clients=2, partition="natural")
    assert not caplog.messages
    dealt(task, clients=2)
    assert "To keep the clients that your data define, set partition='natural'" in caplog.text


def test_a_test_file_with_fewer_clients_names_the_same_ones() -> None:
    # Given a test file that lacks the first client, and has one that nobody trains for
    task = keras_task(lambda: None, WARDS, data("west", "south", "east"))
    made = task(3, PartitionTable(kind="natural"), 0)
    # Then a number is the same client in both
    assert made.owners().tolist() == [0, 1, 0, 2]
    assert made.test_owners().tolist() == [2, 1, -1]


def test_owners_that_take_no_part_are_counted(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "fluffle.worker.data.partitions")
    wards = {"dataset": lambda s: WARDS.examples, "owners": lambda s: WARDS.owners}
    task = type("Wards", (Task,), {**wards, "test": wards["dataset"], "model": lambda s: None})
    assert task(3, PartitionTable(kind="natural"), 0).client_indices("0").tolist() == [0, 2]
    assert not caplog.messages
    assert task(1, PartitionTable(kind="natural"), 0).client_indices("0").tolist() == [0, 2]
    assert caplog.messages == [
        (
            "only the first 1 of the data's 3 owners take part. To include all owners, set "
            "task.clients = 3."
        )
    ]
