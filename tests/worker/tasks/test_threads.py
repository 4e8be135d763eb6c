"""The slots of a worker share one task, and may all need its data at the same moment."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property

import numpy as np

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.tasks.task import examples_of

ROWS = 40


class Shuffled(fl.Task):
    """Keeps its split as the manual shows it. A second reading would give another one."""

    model = None

    def __init__(self):
        self.readings = []
        self.deals = []
        self.two_threads = threading.Barrier(2)

    def wait_for_another_thread(self):
        with suppress(threading.BrokenBarrierError):
            self.two_threads.wait(0.3)

    @cached_property
    def parts(self):
        self.readings.append(None)
        rows = np.random.default_rng(len(self.readings)).permutation(ROWS)
        self.wait_for_another_thread()
        return [fl.Examples(part[:, None], part % 2) for part in np.split(rows, 2)]

    def dataset(self):
        return self.parts[0]

    def test(self):
        return self.parts[1]

    def owners(self):
        self.deals.append(None)
        self.two_threads.reset()
        self.wait_for_another_thread()


def test_threads_read_and_deal_the_examples_once_and_get_the_same_split():
    task = Shuffled.of(TaskTable(clients=2), PartitionTable(), 0)
    with ThreadPoolExecutor(4) as slots:
        shares = [slots.submit(task.client_indices, client) for client in "01"]
        train, test = slots.map(examples_of, [task, task], ["dataset", "test"])
    assert len(task.readings) == len(task.deals) == 1
    trained = [train.x[share.result(), 0] for share in shares]
    assert sorted(np.concatenate([*trained, test.x[:, 0]])) == [*range(ROWS)]
