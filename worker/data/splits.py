"""Chooses the examples to hold out: by rows, by groups, by classes or by time.

If groups are combined with classes or times, a group counts with its rarest class, or with its
earliest time.
"""

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.data.description import Description, Division
from fluffle.worker.data.groups import count_groups, numbered_groups, own_name
from fluffle.worker.data.nested_arrays import are_continuous, count_examples, labels_of
from fluffle.worker.data.partitions import held_out_indices, sample_per_owner
from fluffle.worker.data.reading_context import is_at_site
from fluffle.worker.data.stored_readings import has_earlier_splits
from fluffle.worker.type_aliases import Nested

Mask = NDArray[np.bool_]

#: Keeps the validation examples independent of a split with the same seed.
_VALIDATION = 2**32


@dataclass(frozen=True)
class Split:
    """The arguments of ``ClientData.split``."""

    test: float | None
    seed: int
    stratify: bool = False
    stable: bool = True
    fold: int | None = None
    folds: int | None = None
    #: ``Division.seeds`` of the data that are split.
    used_seeds: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        if not isinstance(self.stratify, bool):
            raise UserError("split(): stratify= is True or False. The classes are those of y.")
        if self.fold is None and self.folds is None:
            if self.test is None:
                raise UserError(
                    "split(test=None): the share is missing. Give test=, or task=self with "
                    "task.folds in the experiment."
                )
            if not (isinstance(self.test, float | Real) and 0 < float(self.test) < 1):
                raise UserError(f"split(test={self.test}): the share must be above 0 and below 1")
        elif self.test is not None:
            raise UserError("split(): folds= already says how much is held out. Omit test=.")
        elif not isinstance(self.folds, int | np.integer) or self.folds < 2:
            raise UserError("split(): folds= must be 2 or more, as in split(fold=0, folds=5)")
        elif self.fold not in range(self.folds):
            raise UserError(f"split(): with folds={self.folds}, fold= is 0 to {self.folds - 1}")

    @property
    def share(self) -> float:
        """The share to hold out."""
        return float(self.test or 1 / (self.folds or 1))

    def chosen(self, y: Nested, owners: Array, groups: Array | None, times: Array | None) -> Mask:
        """Returns which examples are held out."""
        self._check(groups is not None, times is not None)
        if groups is None and times is None and self.test and not self.stratify:
            return sample_per_owner(owners, np.random.default_rng(self.seed), self._held_out_counts)
        # A unit is a group, or else a row.
        unit_of = np.arange(len(owners))
        if groups is not None:
            names, unit_of = numbered_groups(groups)
            if self.stable:
                return self._by_name(names)[unit_of]
        whose = _least(_ranks(owners), unit_of)
        if times is not None:
            return self._latest(_least(_ranks(times), unit_of), whose)[unit_of]
        if self.stratify:
            return self._stratified(whose, _least(_by_rarity(y), unit_of))[unit_of]
        return np.take(self._assign_evenly([whose]) == (self.fold or 0), unit_of)

    def _check(self, has_groups: bool, has_times: bool) -> None:
        if has_times and (self.stratify or self.folds):
            raise UserError(
                "split(): data with times hold out their latest examples. Omit stratify= and "
                "folds=, or the times."
            )
        if has_groups and self.stable and (self.stratify or has_times):
            raise UserError(
                f"split(): with {'times' if has_times else 'stratify=True'}, a group can change "
                "sides when rows are added or deleted. If these data never change and the run has "
                "no [dp_sgd], add stable=False. Otherwise, split by the groups alone."
            )
        if not (has_groups or self.stable):
            raise UserError("split(): stable=False needs groups. Omit it, or read with group=.")

    def _held_out_counts(self, counts: Any) -> Any:
        return np.minimum(np.rint(counts * self.test), counts - 1)

    def _by_name(self, names: Array) -> Mask:
        """Sites rely on this rule to give a name the same side in every release."""
        if not isinstance(self.seed, int | np.integer):
            raise UserError("split(): with groups, seed= must be a whole number")
        # A part of a split has only high lots or only low ones, so it needs new lots.
        repeats = 0 if has_earlier_splits() else self.used_seeds.count(self.seed)
        salt = f"{self.seed}/{repeats}" if repeats else self.seed
        texts = [f"{salt}:{own_name(name)}".encode(errors="replace") for name in names.tolist()]
        hashes = b"".join([hashlib.sha256(text).digest() for text in texts])
        first_48_bits = np.frombuffer(hashes, ">u8")[::4] >> 16
        return self.by_lot(first_48_bits / 2**48)

    def by_lot(self, lots: Array) -> Mask:
        """Returns which of these numbers between 0 and 1 are held out."""
        if self.test is not None:
            return lots < self.test
        return np.asarray(np.floor(lots * (self.folds or 1)) == self.fold)

    def _assign_evenly(self, strata: list[Array]) -> Array:
        """Returns each unit's fold; without folds, 0 for those that are held out. A fold has evenly
        spaced units of the shuffled strata, so each stratum has its share within one.
        """
        shuffled = np.random.default_rng(self.seed).permutation(len(strata[0]))
        places = np.argsort(np.lexsort([shuffled, *strata]))
        if self.test is None:
            return np.asarray(places % (self.folds or 1))
        taken = np.floor(np.arange(len(places) + 1) * self.test + 0.5)
        return np.asarray(np.where(np.diff(taken) > 0, 0, 1)[places])

    def _stratified(self, whose: Array, classes: Array) -> Mask:
        """Programs and sites rely on the rows of ``_assign_evenly``. But its roundings can add up
        over a client's classes, and only then are the units dealt again.
        """
        fold_of = self._assign_evenly([whose, classes])
        folds = range(self.folds or 1)
        is_uneven = any(_misses_a_client(fold_of == fold, whose, self.share) for fold in folds)
        if is_uneven and not (is_at_site() or has_earlier_splits()):
            rng = np.random.default_rng(self.seed)
            fold_of[:] = -1
            for fold in folds:
                rest = np.flatnonzero(fold_of < 0)
                share = float(self.test or 1 / (len(folds) - fold))
                fold_of[rest[_balanced(whose[rest], classes[rest], share, rng)]] = fold
        return np.asarray(fold_of == (self.fold or 0))

    def _latest(self, times: Array, owners: Array) -> Mask:
        """Equal times stay on one side, and each owner's first time is never held out."""
        order = np.lexsort([times, owners])
        _, starts, counts = np.unique(owners[order], return_index=True, return_counts=True)
        many = self._held_out_counts(counts).astype(int)
        ordered = times[order]
        first_held = np.where(many, ordered[starts + counts - np.maximum(many, 1)], np.inf)
        limits = np.maximum(first_held, ordered[starts] + 1)
        return np.asarray(times >= limits[_ranks(owners)])

    def division(
        self, chosen: Mask, groups: Array | None, has_times: bool, unread: str
    ) -> Division:
        """Returns how the parts were made. Raises: UserError if groups or times leave one empty."""
        if (groups is not None or has_times or self.folds) and len(np.unique(chosen)) < 2:
            remedy = "Choose another share, or fewer folds."
            if groups is not None and self.stable:
                remedy = (
                    "With so few groups, choose another seed=, or add stable=False if the run has "
                    "no [dp_sgd]."
                )
            raise UserError(f"split(): all {len(chosen):,} examples are on one side. {remedy}")
        facts = [f"{(~chosen).sum():,} training and {chosen.sum():,} test examples"]
        facts += [f"fold {self.fold} of {self.folds}"] if self.folds else []
        facts += ["the latest are held out"] if has_times else []
        facts += ["with the classes' shares"] if self.stratify else []
        if groups is not None:
            facts.append(f"divided by {count_groups(groups):,} groups")
        else:
            facts.append(
                "divided by rows. To keep each patient, device or author on one side, give the "
                f"reader group={f' (not read: {unread})' if unread else ''}, or split() groups="
            )
        seeds = self.used_seeds
        if groups is not None and self.stable:
            seeds = (*seeds, self.seed)
        return Division(f"split(): {'; '.join(facts)}", self.stratify, self.stable, seeds)

    def share_warnings(
        self, chosen: Mask, owners: Array, clients: Sequence[str], groups: Array | None
    ) -> Iterator[str]:
        """Yields a warning if a client is off by half of its share, or by more than chance."""
        numbers, whose = np.unique(owners, return_inverse=True)
        if groups is not None:
            # A group is on one side, and counts once for each client that has it.
            shape = len(groups), len(numbers), 2
            rows = np.sort(np.ravel_multi_index((numbered_groups(groups)[1], whose, chosen), shape))
            _, whose, sides = np.unravel_index(rows[np.diff(rows, prepend=-1) > 0], shape)
            chosen = sides > 0
        counts = np.bincount(whose)
        held = np.bincount(whose, chosen)
        misses = abs(held - counts * self.share)
        smaller = counts * min(self.share, 1 - self.share)
        is_off = (misses >= 2) & (misses > np.minimum(smaller / 2, 4 * np.sqrt(smaller)))
        if not is_off.any():
            return
        worst = np.argmax(misses * is_off)
        where = f" at {clients[numbers[worst]]}" if clients else ""
        others = f", and {is_off.sum():,} clients are far from it" if is_off.sum() > 1 else ""
        why = "Examples with the same time or group stay on one side"
        if groups is not None and self.stable:
            why = (
                "If these data are a part of another split, choose another seed=. If they never "
                "change and the run has no [dp_sgd], stable=False gives exact shares"
            )
        yield (
            f"{held[worst]:,.0f} of {counts[worst]:,} {'examples' if groups is None else 'groups'}"
            f"{where} are held out, but the share is {self.share:.3g}{others}. {why}"
        )


def validation_examples(
    y: Nested,
    about: Description,
    owners: Array | None,
    share: float,
    seed: int,
    stratify: bool | None,
) -> NDArray[np.int32]:
    """Returns the indices of the training examples that are set aside."""
    by_rows = held_out_indices(count_examples(y), share, seed, owners)
    stratify = about.division.stratify if stratify is None else stratify
    groups = about.groups
    # A stratified share or a group that must keep its side cannot follow the times.
    may_follow_times = not stratify and (groups is None or not about.division.stable)
    times = about.times if may_follow_times else None
    if groups is None and times is None and not stratify:
        return by_rows
    whose = np.zeros(count_examples(y), np.int8) if owners is None else np.asarray(owners)
    stable = groups is None or (about.division.stable and not stratify)
    chosen = Split(share, seed + _VALIDATION, stratify, stable).chosen(y, whose, groups, times)
    is_needed = ~np.isin(whose, whose[~chosen])  # each client must keep an example
    if groups is not None and is_needed.any():
        _, numbers = numbered_groups(groups)
        is_needed = np.isin(numbers, numbers[is_needed])
    return np.flatnonzero(chosen & ~is_needed).astype(np.int32)


def _misses_a_client(held_out: Mask, whose: Array, share: float) -> bool:
    """Returns whether a client is off by a fifth of its share, and by more than 1.5 units."""
    due = np.bincount(whose) * share
    return bool((abs(np.bincount(whose, held_out) - due) > np.maximum(1.5, due / 5)).any())


def _balanced(whose: Array, classes: Array, share: float, rng: np.random.Generator) -> Mask:
    """Takes the share of each class at each client. It is rounded up for the clients that are
    furthest behind, until the class has its share.
    """
    chosen = np.zeros(len(whose), bool)
    behind = np.zeros(whose.max(initial=0) + 1)
    for label in np.unique(classes):
        units = np.flatnonzero(classes == label)
        clients, counts = np.unique(whose[units], return_counts=True)
        fractions, many = np.modf(counts * share)
        behind[clients] += fractions
        order = np.lexsort([rng.random(len(clients)), -behind[clients], fractions == 0])
        lacking = round(fractions.sum(), 6)
        rounded_up = order[: round(np.clip(behind.sum(), np.floor(lacking), np.ceil(lacking)))]
        many[rounded_up] += 1
        behind[clients[rounded_up]] -= 1
        chosen[units] = sample_per_owner(whose[units], rng, partial(np.minimum, many))
    return chosen


def _ranks(values: Array) -> Array:
    return np.unique(values, return_inverse=True)[1]


def _least(values: Array, unit_of: Array) -> Array:
    least = np.full(unit_of.max(initial=-1) + 1, len(values))
    np.minimum.at(least, unit_of, values)
    return least


def _by_rarity(y: Nested) -> Array:
    """Numbers the classes from the rarest on, so that a group counts for its rarest class."""
    labels = labels_of(y)
    if labels is None or are_continuous(labels):
        raise UserError("stratify needs one class for each example. Omit it for these targets.")
    _, numbers, counts = np.unique(labels, return_inverse=True, return_counts=True)
    return np.argsort(np.argsort(counts, kind="stable"))[numbers]
