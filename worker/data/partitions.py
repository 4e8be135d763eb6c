"""Partitions divide the examples among the clients.

A natural partition depends only on the data's own owners. Any other partition depends only on the
table ``[partition]``, the labels, the number of clients and the seed. Usually, every example
belongs to exactly one client. But ``partition.examples_per_client`` can limit the number of
examples of a client. If a natural partition has fewer clients than owners, the remaining owners'
examples are left out.
"""

import logging
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fluffle.schemas import UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.custom_partition import custom_partition
from fluffle.worker.data.nested_arrays import (
    are_continuous,
    count_examples,
    labels_of,
    map_structure,
)
from fluffle.worker.type_aliases import Nested

_log = logging.getLogger(__name__)

Indices = NDArray[np.int32]
Parts = list[NDArray[Any]]

#: With these parts of the seeds, the partition, the choice of validation examples and the noise do
#: not depend on the experiment's other random numbers.
_STREAM = 0x7061
_HELD_OUT = 0x7661
_NOISE = 0x6E6F

_BY_CLASS = ("dirichlet", "dirichlet-by-class", "labels")
BY_LABEL = ("shards", "similarity", *_BY_CLASS)
#: If a client has too few examples, the kinds ``dirichlet-by-class`` and ``quantity`` draw again.
#: This is the largest number of draws.
_DRAWS = 1000


def partition(
    table: PartitionTable,
    labels: ArrayLike,
    clients: int,
    seed: int,
    owners: ArrayLike | None = None,
    code: Path | None = None,
) -> list[Indices]:
    """Returns the indices of each client's examples.

    labels: the class of every example: numbers, a column of numbers, or one-hot rows. If the kind
    of partition needs no labels, any shape (examples, …) is valid.
    owners: the owner of each example, shape (examples,), or None.
    code: the folder of the experiment's files, for a user's own partition.
    Raises: UserError if the data cannot be divided in this way.
    """
    own = labels_of(labels)
    _check(table, count_examples(labels), own, clients)
    targets = np.zeros(0) if own is None else own
    examples = count_examples(labels)
    if owners is not None:
        _check_owners(np.asarray(owners), examples)
    rng = np.random.default_rng([seed, _STREAM])
    least = table.min_examples or 10
    exponent = 1.0 if table.exponent is None else table.exponent
    similarity = 10.0 if table.similarity is None else table.similarity
    kinds: dict[str, Callable[[], Parts | None]] = {
        "contiguous": lambda: _equal(np.arange(examples, dtype=np.int32), clients),
        "iid": lambda: _equal(rng.permutation(examples), clients),
        "shards": lambda: _shards(targets, clients, table.shards_per_client, rng),
        "dirichlet": lambda: _dirichlet(targets, clients, table.alpha, rng),
        "dirichlet-by-class": lambda: _by_class(targets, clients, table.alpha, least, rng),
        "labels": lambda: _labels(targets, clients, table.labels_per_client or 2, rng),
        "quantity": lambda: _quantity(examples, clients, table.alpha, least, rng),
        "power-law": lambda: _power_law(examples, clients, exponent, rng),
        "similarity": lambda: _similarity(targets, clients, similarity, rng),
        "natural": lambda: _natural(owners, clients),
    }
    if table.kind in kinds:
        parts = kinds[table.kind]()
    else:
        parts = custom_partition(table, targets, clients, rng, owners, code)
    if parts is None:
        raise UserError(
            f"partition.kind = '{table.kind}': with alpha = {table.alpha:g}, {_DRAWS} attempts "
            f"failed to give each of the {clients} clients at least {least} examples. Raise "
            "partition.alpha, or lower partition.min_examples or task.clients."
        )
    return [part[: table.examples_per_client].astype(np.int32) for part in parts]


def partition_groups(
    table: PartitionTable, labels: Nested, clients: int, seed: int, groups: NDArray[Any]
) -> list[Indices]:
    """As ``partition``, but all examples of a group go where its first example goes."""
    _, firsts, places = np.unique(groups, return_index=True, return_inverse=True)
    members = _natural(firsts[places], len(firsts))
    of_firsts = map_structure(lambda array: np.asarray(array)[np.sort(firsts)], labels)
    try:
        dealt = partition(table, of_firsts, clients, seed)
    except UserError as error:
        raise UserError(f"{error} With [dp_sgd], a patient counts as one example here.") from None
    rows = ([row for group in part for row in members[group]] for part in dealt)
    return [np.array(own[: table.examples_per_client], np.int32) for own in rows]


def _check_owners(owners: NDArray[Any], examples: int) -> None:
    """Check that each example has one owner."""
    if len(owners) != examples:
        raise UserError(f"owners has {len(owners)} entries, but there are {examples} examples")
    if owners.ndim != 1:
        raise UserError(
            f"owners has shape {owners.shape}, but must have one entry for each example. Use "
            "owners.ravel() if it is a column."
        )
    if owners.dtype.kind == "f" and np.isnan(owners).any():
        raise UserError(
            f"owners[{int(np.isnan(owners).argmax())}] is NaN, but every example needs an owner"
        )


def log_unused_owners(owners: ArrayLike, clients: int) -> None:
    """If a natural partition has fewer clients than owners, log how many owners take part."""
    people = len(np.unique(np.asarray(owners)))
    if clients < people:
        _log.info(
            f"only the first {clients} of the data's {people} owners take part. To include all "
            f"owners, set task.clients = {people}."
        )


def held_out_indices(
    examples: int, share: float, seed: int, owners: NDArray[Any] | None = None
) -> NDArray[np.int32]:
    """Returns the indices of the validation examples. If the examples have owners, ``share`` of
    each owner's examples is held out. If the examples have no owners, ``share`` of all examples is
    held out.

    The number of validation examples is rounded down, so an owner with only one example keeps it
    for training. The indices are in the order of the data.
    """
    whose = np.zeros(examples, np.int8) if owners is None else np.asarray(owners)
    _check_owners(whose, examples)
    rng = np.random.default_rng([seed, _HELD_OUT])
    chosen = sample_per_owner(whose, rng, lambda counts: np.floor(counts * share + 1e-9))
    return np.flatnonzero(chosen).astype(np.int32)


def sample_per_owner(
    owners: NDArray[Any], rng: np.random.Generator, many: Callable[[NDArray[Any]], NDArray[Any]]
) -> NDArray[np.bool_]:
    """Choose some of each owner's examples at random. Returns which examples were chosen.

    many: a function that gets the number of examples of each owner, and returns how many to choose.
    """
    order = rng.permutation(len(owners))
    order = order[np.argsort(owners[order], kind="stable")]
    _, starts, counts = np.unique(owners[order], return_index=True, return_counts=True)
    place = np.arange(len(order)) - np.repeat(starts, counts)
    chosen = np.zeros(len(order), bool)
    chosen[order] = place < np.repeat(many(counts), counts)
    return chosen


def _check(
    table: PartitionTable, examples: int, targets: NDArray[Any] | None, clients: int
) -> None:
    wanted = clients * (table.shards_per_client if table.kind == "shards" else 1)
    if wanted > examples:
        shards = f" with {table.shards_per_client} shards each" if table.kind == "shards" else ""
        raise UserError(
            f"{clients} clients{shards} need at least {wanted} examples, but there are "
            f"{examples}. Lower task.clients."
        )
    if table.kind in BY_LABEL and targets is None:
        raise UserError(
            f"partition.kind = '{table.kind}' sorts examples by label, but each of these examples "
            "has several labels. Use 'natural', 'contiguous', 'iid' or 'power-law'. If the items "
            "of a PyTorch task have their label at another place, set label=."
        )
    if table.kind in _BY_CLASS and targets is not None and are_continuous(targets):
        raise UserError(
            f"partition.kind = '{table.kind}' needs classes, but these targets are fractions, as "
            "in a regression. Use 'iid', 'shards' or 'similarity'. The last two sort the examples "
            "by target."
        )


def _equal(order: NDArray[np.integer], parts: int) -> Parts:
    """Cuts ``order`` into parts whose sizes differ by at most one. With n entries, part k is
    order[k * n / parts : (k + 1) * n / parts].
    """
    cuts = [k * len(order) // parts for k in range(parts + 1)]
    return [order[a:b] for a, b in pairwise(cuts)]


def _shards(
    labels: NDArray[np.generic], clients: int, each: int, rng: np.random.Generator
) -> Parts:
    """McMahan et al. 2017 (arXiv 1602.05629), section 3: sort the examples by label, cut them into
    equal shards, and give each client some shards.
    """
    shards = _equal(np.argsort(labels, kind="stable"), clients * each)
    dealt = rng.permutation(len(shards)).reshape(clients, each)
    # Shuffle each client's examples. If ``examples_per_client`` later keeps only the first
    # examples, these come from all of the client's shards.
    return [rng.permutation(np.concatenate([shards[s] for s in own])) for own in dealt]


def _dirichlet(
    labels: NDArray[np.generic], clients: int, alpha: float, rng: np.random.Generator
) -> Parts:
    """Hsu et al. 2019 (arXiv 1909.06335), section 3: client by client, q ~ Dir(alpha * p).

    p is the share of each class in the whole data set. So alpha is the sum of all concentrations,
    whereas in some libraries alpha is a single concentration. All clients have equally many
    examples, drawn without replacement with the class probabilities q. When a class has no more
    examples, q is renormalised over the other classes.
    """
    by_class = [rng.permutation(np.flatnonzero(labels == c)) for c in np.unique(labels)]
    left = np.array([len(members) for members in by_class])
    # With smaller concentrations, NumPy cannot draw from the Dirichlet distribution.
    concentration = np.maximum(alpha * left / left.sum(), 1e-6)
    parts = []
    for size in (len(part) for part in _equal(np.arange(len(labels)), clients)):
        counts = _draw(rng.dirichlet(concentration), left, size, rng)
        left -= counts
        taken = [members[n : n + k] for members, n, k in zip(by_class, left, counts, strict=True)]
        parts.append(rng.permutation(np.concatenate(taken)))
    return parts


def _draw(
    q: NDArray[np.float64], left: NDArray[np.int_], size: int, rng: np.random.Generator
) -> NDArray[np.int_]:
    """Draws examples without replacement, and returns how many come from each class. size: how many
    examples to draw. q: the probability of each class.

    If a draw hits a class without remaining examples, the draw is repeated among the other classes.
    The result has the same distribution as if the examples were drawn one by one.
    """
    counts = np.zeros_like(left)
    while missing := size - counts.sum():
        room = left - counts
        open_q = np.where(room > 0, q, 0)
        if open_q.sum() <= 0:  # ignore q, which is 0 for all remaining classes
            open_q = room.astype(float)
        counts += np.minimum(rng.multinomial(missing, open_q / open_q.sum()), room)
    return counts


def _by_class(
    labels: NDArray[np.generic], clients: int, alpha: float, least: int, rng: np.random.Generator
) -> Parts | None:
    """Li et al. 2022 (NIID-Bench, arXiv 2102.02079), section 4.1: class by class, p_c ~ Dir(alpha).

    Each class c is divided among the clients in the shares p_c, so clients also have different
    numbers of examples. As in the authors' code, a client gets no further classes once it has its
    equal share of all examples. If a client has fewer than ``least`` examples in the end, all
    classes are divided again. Returns None if no draw succeeds.
    """
    by_class = [np.flatnonzero(labels == c) for c in np.unique(labels)]
    for _ in range(_DRAWS):
        sizes = np.zeros(clients, np.int64)
        cuts = []
        for members in by_class:
            # With smaller concentrations, NumPy cannot draw from the Dirichlet distribution.
            p = rng.dirichlet(np.full(clients, max(alpha, 1e-6))) * (sizes * clients < len(labels))
            if not p.sum() > 0:  # ignore p, which is 0 for all clients that can get more examples
                p = (sizes * clients < len(labels)).astype(float)
            ends = np.cumsum(p)
            cuts.append(np.floor(ends[:-1] / ends[-1] * len(members)).astype(np.int64))
            sizes += np.diff(cuts[-1], prepend=0, append=len(members))
        if sizes.min() >= least:
            shares = [
                np.split(rng.permutation(m), cut) for m, cut in zip(by_class, cuts, strict=True)
            ]
            return [rng.permutation(np.concatenate(own)) for own in zip(*shares, strict=True)]
    return None


def _labels(
    labels: NDArray[np.generic], clients: int, each: int, rng: np.random.Generator
) -> Parts:
    """Gives every client examples of only ``each`` classes. This is partition #C of Li et
    al. 2022 (NIID-Bench, arXiv 2102.02079), section 4.1.

    As in the authors' code, the first class of client i is i modulo the number of classes. The
    client's other classes are random. All clients of a class get equally many of its examples.
    Raises: UserError if a class would have no client, or if ``each`` is larger than the number of
    classes.
    """
    by_class = [rng.permutation(np.flatnonzero(labels == c)) for c in np.unique(labels)]
    count = len(by_class)
    if each > count or clients < count:
        raise UserError(
            f"partition.kind = 'labels': {count} classes need at least {count} clients, and a "
            f"client can have at most {count} classes. This experiment has {clients} clients with "
            f"{each} classes each"
        )
    owned: list[list[int]] = [[] for _ in by_class]
    for client in range(clients):
        first = client % count
        others = rng.permutation(np.delete(np.arange(count), first))[: each - 1]
        for chosen in (first, *others):
            owned[chosen].append(client)
    dealt: list[list[NDArray[Any]]] = [[] for _ in range(clients)]
    for members, holders in zip(by_class, owned, strict=True):
        if len(holders) > len(members):
            raise UserError(
                f"partition.kind = 'labels': {len(holders)} clients would have to share the "
                f"{len(members)} examples of a class. Reduce task.clients or "
                "partition.labels_per_client."
            )
        for client, part in zip(holders, _equal(members, len(holders)), strict=True):
            dealt[client].append(part)
    return [rng.permutation(np.concatenate(own)) for own in dealt]


def _quantity(
    examples: int, clients: int, alpha: float, least: int, rng: np.random.Generator
) -> Parts | None:
    """Gives clients iid examples, but different numbers of examples, drawn as n * Dir(alpha). See
    Li et al. 2022 (NIID-Bench, arXiv 2102.02079), section 4.1.

    The numbers of examples are drawn again until each client has at least ``least`` examples.
    Returns None if no draw succeeds.
    """
    for _ in range(_DRAWS):
        # With smaller concentrations, NumPy cannot draw from the Dirichlet distribution.
        ends = np.cumsum(rng.dirichlet(np.full(clients, max(alpha, 1e-6))))
        cuts = np.floor(ends[:-1] * examples).astype(np.int64)
        if np.diff(cuts, prepend=0, append=examples).min() >= least:
            return np.split(rng.permutation(examples), cuts)
    return None


def _power_law(examples: int, clients: int, exponent: float, rng: np.random.Generator) -> Parts:
    """Client k gets n_k iid examples: n_k = 1 + (n - clients) * p_k with p_k ~ (k + 1)^-exponent.

    In Li et al. 2020 (arXiv 1812.06127), section 5.1, the number of examples per device follows
    a power law. The power law here has the form of Zipf's law. n_k is rounded so that all examples
    are used.
    """
    p = np.arange(1, clients + 1) ** -exponent
    spare = np.rint(np.cumsum(p) / p.sum() * (examples - clients)).astype(int)
    ends = spare + np.arange(1, clients + 1)
    return np.split(rng.permutation(examples), ends[:-1])


def _similarity(
    labels: NDArray[np.generic], clients: int, percent: float, rng: np.random.Generator
) -> Parts:
    """Karimireddy et al. 2020 (SCAFFOLD, arXiv 1910.06378), section 7.

    All clients have equally many examples. ``percent`` % of each client's examples are iid. The
    remaining examples are sorted by label and cut into one piece for each client.
    """
    order = rng.permutation(len(labels))
    sizes = np.array([len(part) for part in _equal(order, clients)])
    shared = np.floor(sizes * (percent / 100) + 0.5).astype(int)
    iid, rest = np.split(order, [shared.sum()])
    rest = rest[np.argsort(labels[rest], kind="stable")]
    pairs = zip(
        np.split(iid, np.cumsum(shared)[:-1]),
        np.split(rest, np.cumsum(sizes - shared)[:-1]),
        strict=True,
    )
    return [rng.permutation(np.concatenate(pair)) for pair in pairs]


def _natural(owners: ArrayLike | None, clients: int) -> Parts:
    """Client k has the examples of the data's owner k, in the order of the data."""
    if owners is None:
        raise UserError(
            "partition.kind = 'natural' needs the owner of each example. Let owners() of your "
            "task return the owners, or read the data with read_csv(…, client=…) and pass the "
            "result to keras_task. You can also use another kind, such as iid."
        )
    people, counts = np.unique(np.asarray(owners), return_counts=True)
    if clients > len(people):
        raise UserError(
            f"there are {clients} clients, but the data have only {len(people)} owners. Set "
            f"task.clients to {len(people)} or fewer."
        )
    mine = np.argsort(np.asarray(owners), kind="stable")
    return np.split(mine, np.cumsum(counts)[:-1])[:clients]


def add_feature_noise(x: Nested, parts: Sequence[Indices], noise: float, seed: int) -> NDArray[Any]:
    """Returns the inputs with noise for clients (feature skew). Each client has noisier inputs than
    the previous client.

    The method comes from Li et al. 2022 (NIID-Bench, arXiv 2102.02079), section 4.2. As in the
    authors' code, the first client has no noise. Client k of N adds Gaussian noise to its training
    inputs. The standard deviation of this noise is

        noise * (largest input - smallest input) * k / (N - 1)

    The authors draw new noise whenever an image is read. Fluffle draws the noise only once, and the
    seed determines it. Test and validation examples have no noise.
    """
    if not isinstance(x, np.ndarray) or not (x.dtype.kind == "f" or x.dtype == np.uint8):
        raise UserError(
            "partition.noise needs inputs in one array of floating-point numbers or bytes"
        )
    made = np.array(x, np.result_type(x.dtype, np.float32))
    spread = noise * (float(x.max()) - float(x.min())) / max(1, len(parts) - 1)
    for client, own in enumerate(parts):
        rng = np.random.default_rng([seed, _NOISE, client])
        made[own] += client * spread * rng.standard_normal(made[own].shape, np.float32)
    return made
