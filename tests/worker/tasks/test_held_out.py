"""Decisions are made on held-out examples of the clients that take part."""

import numpy as np
import pytest

from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.tasks.registry import TASKS
from tests.worker.hundred_examples import made


def test_synthetic_data_of_devices_that_take_no_part_decide_nothing():
    partition = PartitionTable(kind="natural")
    task = TASKS["synthetic-lr"].of(TaskTable(name="synthetic-lr", clients=5), partition, 0)
    task.validation_share = 0.1
    part, examples = task.decided_on
    assert part == "dataset"
    assert set(task.owners()[examples]) == {0, 1, 2, 3, 4}


@pytest.mark.parametrize(("clients", "people"), [(3, {1, 2}), (5, {1, 2, 3, 4})])
def test_people_of_no_client_are_left_out(clients, people):
    task = made(partition="natural")
    task.clients = clients
    _, examples = task.decided_on
    # Person 0 has one example, which a client trains on
    assert set(task.owners()[examples]) == people
    trained = np.concatenate([task.client_indices(str(client)) for client in range(clients)])
    assert not set(trained) & set(examples)


def test_where_examples_are_dealt_out_anew_all_owners_count():
    task = made(partition="iid")
    task.clients = 2
    assert len(task.decided_on[1]) == 20
