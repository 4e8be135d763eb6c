"""Measures how good the global model is for each client, and how much clients differ.

Metrics by client use only test examples, on which no client trains. If the test examples have
owners (``Task.test_owners``, partition ``natural``), the metrics of a client use its own test
examples. Without owners, the metrics of each client use all test examples, weighted by the share of
each label in the client's training examples. Many test sets with the client's label
frequencies would give the same result on average, but a single small test set would add noise. The
measurement needs one more pass over the test set, however many clients there are.

An evaluation does not publish each client's value, but only a summary: the worst value, the 10th or
90th percentile, the mean and the standard deviation. The literature on fairness reports the same
summaries (q-FFL, Li et al. 2020, arXiv 1905.10497, section 4). Only the loss and the accuracy are
weighted in this way, because they are means over examples.
"""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.metrics.client_spread import CLIENT, MEASURES, PERSONAL, spread
from fluffle.worker.data.declared_classes import renumbered_owners
from fluffle.worker.data.described_arrays import description_in
from fluffle.worker.data.nested_arrays import are_continuous, labels_of
from fluffle.worker.tasks.task import Task, examples_of

#: The largest number of clients to measure. If a run has more clients, a random sample of this size
#: is measured. The sample depends only on the run's seed.
MAX_CLIENTS = 1000
#: Without ``evaluation.by_client``, a client measures its own model on at most this many examples.
#: It does so after every training, which may have only a few dozen examples.
OWN_EXAMPLES = 250
#: This part of the seed makes the sample independent of the experiment's other random numbers.
_STREAM = 0x6279

Indices = NDArray[np.int32]
Measure = Callable[[Indices], Mapping[str, float]]


class ByClient:
    """Measures how good a model is for each client. The metrics of a client use its own test
    examples. Without owners, the metrics use all test examples, weighted by the label frequencies
    of the client's data.
    """

    def __init__(
        self, task: Task, test_indices: Indices, only: int | None = None, needs_labels: bool = True
    ) -> None:
        """test_indices: the test examples to use. only: the one client to measure, or None for all.
        needs_labels: if False, and the examples have neither labels nor owners, all test examples
        count for each client.
        """
        clients = measured_clients(task) if only is None else np.array([only])
        owners = _test_owners(task)
        if owners is not None:
            owners = renumbered_owners(owners, task.owners())
        #: Whether each client has its own test examples.
        self.have_own_examples = owners is not None
        if owners is None:
            try:
                groups, weights = _by_label(task, clients, test_indices)
            except UserError:
                if needs_labels:
                    raise
                groups, weights = [test_indices], np.ones((len(clients), 1))
        else:
            whose = np.asarray(owners)[test_indices]
            people = _client_owners(task, clients)
            has_some = np.isin(people, whose)
            clients = clients[has_some]
            groups = [test_indices[whose == person] for person in people[has_some]]
            weights = np.eye(len(groups))
        known = weights.sum(axis=1) > 0
        if only is None and not known.any():
            raise UserError("evaluation.by_client: no client has test examples")
        #: The indices of the test examples in each group, which has one owner or one label.
        self.groups: list[Indices] = groups
        #: The numbers of the clients with test examples.
        self.clients = clients[known]
        #: The weight of each group in each client's metrics, shape (clients with test examples,
        #: groups). Each row adds up to 1.
        self.weights = weights[known] / weights[known].sum(axis=1, keepdims=True)

    def measure(self, measure: Measure) -> dict[str, float]:
        """Returns the mean, the worst value and further statistics over all clients. Clients
        that cannot be measured are left out.

        measure: a function that returns the metrics on a group of test examples, or no metrics if
        the group is too small.
        """
        found: dict[str, float] = {}
        for name, values in _weighted_means([*map(measure, self.groups)], self.weights).items():
            found |= spread(name, values, CLIENT)
        return found

    def of_each(self, measure: Measure) -> dict[int, dict[str, float]]:
        """Returns the metrics of each client that can be measured. A client with its own test
        examples has all metrics, and the number of these ``examples``.
        """
        measured = [measure(group) for group in self.groups]
        if self.have_own_examples:
            each = zip(self.clients.tolist(), self.groups, measured, strict=True)
            return {client: {**one, "examples": len(own)} for client, own, one in each if one}
        can_be_measured = self.weights[:, [bool(one) for one in measured]].sum(axis=1) > 0
        means = _weighted_means(measured, self.weights)
        return {
            client: {name: float(values[row]) for name, values in means.items()}
            for row, client in enumerate(self.clients[can_be_measured].tolist())
        }


def measured_clients(task: Task) -> NDArray[np.int64]:
    """Returns the numbers of all clients, or of a sample if they are too many."""
    clients = np.arange(task.clients)
    if task.clients <= MAX_CLIENTS:
        return clients
    rng = np.random.default_rng([task.seed, _STREAM])
    return np.sort(rng.choice(clients, MAX_CLIENTS, replace=False))


def has_own_tests(task: Task) -> bool:
    """Returns whether a client owns a test example. A hospital that is held out is no client."""
    owners = task.test_owners()
    if owners is None:
        return False
    people = _client_owners(task, np.arange(task.clients))
    return bool(np.isin(people, renumbered_owners(owners, task.owners())).any())


def client_names(task: Task) -> list[str]:
    """Returns the name that each client has in the data; nothing if the data name no clients."""
    owners = task.owners() if task.partition.kind == "natural" else None
    if owners is None:
        return []
    names = description_in(owners).clients
    people = np.unique(np.asarray(owners))[: task.clients]
    return [names[person] if names else str(person) for person in people]


def can_measure_all(task: Task, test_indices: Indices) -> bool:
    """Returns whether it is cheap to measure each client's model once without a sample."""
    has_owners = _test_owners(task) is not None
    return has_owners or task.clients * len(test_indices) <= MAX_CLIENTS * OWN_EXAMPLES


def personal_metrics(
    task: Task, test_indices: Indices, client: int, measure: Measure, exact: bool
) -> dict[str, float]:
    """Returns ``personal_accuracy`` and ``personal_loss`` of a client's own model; nothing if the
    client has no test examples.

    exact: whether all test examples are measured. Otherwise, a sample of them is.
    """
    own = ByClient(task, test_indices, only=client, needs_labels=False)
    if not len(own.weights):
        return {}
    groups, weights = own.groups, own.weights[0]
    used = [(group, float(weight)) for group, weight in zip(groups, weights, strict=True) if weight]
    if not exact:
        used = [(_sample(used, np.random.default_rng([task.seed, _STREAM, client])), 1.0)]
    shares = np.array([[weight for _, weight in used]])
    means = _weighted_means([measure(group) for group, _ in used], shares)
    return {PERSONAL + name: float(values[0]) for name, values in means.items()}


def _test_owners(task: Task) -> Any:
    """Returns the owner of each test example; None unless the clients are these owners."""
    return task.test_owners() if task.partition.kind == "natural" else None


def _weighted_means(
    measured: list[Mapping[str, float]], weights: NDArray[np.float64]
) -> dict[str, NDArray[np.float64]]:
    """Returns each measure's weighted mean over the groups, for each client that can be measured.

    measured: the metrics of each group. weights: shape (clients, groups).
    """
    weights = weights[:, [bool(metrics) for metrics in measured]]
    weights = weights[weights.sum(axis=1) > 0]
    weights = weights / weights.sum(axis=1, keepdims=True)
    measured = [metrics for metrics in measured if metrics]
    return {
        name: weights @ np.array([metrics[name] for metrics in measured])
        for name in MEASURES
        if measured and all(name in metrics for metrics in measured)
    }


def _sample(groups: list[tuple[Indices, float]], rng: np.random.Generator) -> Indices:
    """Returns up to ``OWN_EXAMPLES`` examples, in which each group has the share of its weight."""
    total = min(OWN_EXAMPLES, sum(len(group) for group, _ in groups))
    ends = np.rint(np.cumsum([weight for _, weight in groups]) * total).astype(int)
    counts = np.diff(ends, prepend=0)
    # np.resize repeats the examples of a group that is too small.
    parts = [
        np.resize(rng.permutation(group), count)
        for (group, _), count in zip(groups, counts, strict=True)
    ]
    return np.sort(np.concatenate(parts))


def _client_owners(task: Task, clients: NDArray[np.integer]) -> NDArray[Any]:
    """Returns, for each client, the owner of its data.

    An owner may have no example in ``dataset()``, for example after a split. Such an owner gets no
    client number, so a client's number can be lower than its owner's number.
    """
    owners = task.owners()
    return clients if owners is None else np.unique(np.asarray(owners))[clients]


def _by_label(
    task: Task, clients: NDArray[np.integer], test_indices: Indices
) -> tuple[list[Indices], NDArray[np.float64]]:
    trained, tested = (labels_of(examples_of(task, part).y) for part in ("dataset", "test"))
    if (
        trained is None
        or tested is None
        or trained.dtype.kind not in "iubf"
        or are_continuous(trained)
    ):
        raise UserError(
            "evaluation.by_client needs one label for each example. If there are no "
            "labels, write test_owners() in the task and set partition.kind = 'natural'. Or "
            "pass the training data and the test data with a part for each client."
        )
    tested = tested[test_indices]
    labels = np.unique(tested)
    groups = [test_indices[tested == label] for label in labels]
    weights = np.zeros((len(clients), len(labels)))
    for row, client in enumerate(clients):
        own = trained[task.client_indices(str(client))]
        weights[row] = (own[:, None] == labels).sum(axis=0)
    return groups, weights
