"""Checks before a run whether a task's examples can be divided among the clients."""

import numpy as np

from fluffle.schemas import Experiment
from fluffle.worker.data.nested_arrays import count_examples
from fluffle.worker.tasks.per_client_metrics import ByClient
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.tasks.usable_client import first_usable_client


def check_clients(task: Task, experiment: Experiment) -> None:
    """Check the partition, and ``evaluation.by_client``."""
    if experiment.task.clients:
        with users_code(task):
            first_usable_client(task.clients, task.client_indices)
    if experiment.evaluation.by_client:
        total = count_examples(examples_of(task, "test").y)
        with users_code(task):
            ByClient(task, np.arange(total, dtype=np.int32))
