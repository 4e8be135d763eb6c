"""Makes tasks for tests of held-out examples."""

from typing import Any

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.tasks.task import examples_of


def task_of(train: Any, test: Any, seed: int = 0, **more: Any) -> fl.Task:
    own = {"model": None, "dataset": lambda _: train, "test": lambda _: test, **more}
    task = type("Visits", (fl.Task,), own | {"validation_share": 0.1})(2, PartitionTable(), seed)
    for part in ("dataset", "test"):
        examples_of(task, part)
    return task
