"""What a site tells about its examples, what it withholds, and what the organiser makes of it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from fluffle.schemas.letters import MAX_LETTER_BYTES
from fluffle.schemas.statistics import MAX_CLASSES, MAX_COLUMNS, MAX_NAME, Column, Statistics
from fluffle.schemas.tables.data import PartitionTable
from fluffle.sites.pooled import Pooled, Total
from fluffle.worker.data.origins import Origin, note
from fluffle.worker.data.structure import Examples
from fluffle.worker.site.policy import SharedStatistics
from fluffle.worker.site.statistics import Withheld, shown_counts, statistics_of
from fluffle.worker.tasks.task import Task


def told(
    x: Any,
    y: Any = None,
    earlier: Sequence[Statistics] = (),
    may_leave: tuple[str, ...] = ("*",),
    **declared: Any,
) -> Statistics:
    """The answer of a site with these examples. declared: attributes of its task."""
    examples = Examples(x, np.arange(len(x)) % 2 if y is None else y)
    methods = {"dataset": lambda _: examples, "test": lambda _: examples, "model": lambda _: None}
    task = type("Given", (Task,), methods | declared)(0, PartitionTable(), 0)
    return statistics_of(task, "request", SharedStatistics(may_leave=may_leave), earlier)


def patients(seed: int, count: int = 200, unit: float = 1.0, older: float = 0.0) -> np.ndarray:
    rng = np.random.default_rng(seed)
    return np.stack([rng.normal(60 + older, 10, count), unit * rng.lognormal(0, 0.3, count)], 1)


def pooled(**sites: np.ndarray) -> Pooled:
    return Pooled({site: told(x, columns=["age", "creatinine"]) for site, x in sites.items()})


def test_pooled_values_are_those_of_all_examples_together() -> None:
    sites = {"a": patients(1, 50), "b": patients(2, 400, older=6), "c": patients(3)}
    sites["b"][:40, 0] = np.nan
    found = pooled(**sites)
    everybody = np.concatenate(list(sites.values()))
    assert found.examples == 650
    assert found.classes == {"0": Total(325, False), "1": Total(325, False)}
    assert [column.missing.count for column in found.columns] == [40, 0]
    for column, values in zip(found.inputs(), everybody.T, strict=True):
        assert column.spread is not None
        assert column.spread.mean == pytest.approx(np.nanmean(values), abs=0.01 * np.nanstd(values))
        assert column.spread.deviation == pytest.approx(np.nanstd(values), rel=0.01)
    assert list(found.differences()) == []


@pytest.mark.parametrize(("unit", "size"), [(88.4, "larger"), (1 / 88.4, "smaller")])
def test_only_the_site_with_another_unit_is_named(unit: float, size: str) -> None:
    (sentence,) = pooled(a=patients(1), b=patients(2, unit=unit), c=patients(3)).differences()
    assert sentence.startswith("creatinine differs at b: ")
    assert f"times {size}: is the unit the same?" in sentence


def test_of_two_sites_both_are_named_and_small_sites_do_not_differ_by_chance() -> None:
    (sentence,) = pooled(north=patients(1), south=patients(2, unit=88.4)).differences()
    assert "north" in sentence
    assert "south" in sentence
    assert not list(pooled(**{f"s{n}": patients(n, 30) for n in range(20)}).differences())


def test_sites_with_other_columns_get_no_normalization() -> None:
    orders = {"a": ["age", "stay"], "b": ["stay", "age"]}
    found = Pooled({site: told(patients(1), columns=names) for site, names in orders.items()})
    assert found.inputs() == []
    assert "not have the same columns in the same order" in next(found.differences())


def test_long_names_stay_apart() -> None:
    names = ["How often in the last four weeks have you felt, at work or home, " + n for n in "ab"]
    answer = told(patients(1), columns=names, classes=names)
    assert (len(Pooled({"a": answer}).inputs()), len(answer.classes)) == (2, 2)


def test_images_have_a_column_for_each_channel_and_a_measured_target_is_a_column() -> None:
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (40, 6, 6, 3), np.uint8)
    sizes = rng.normal(5, 2, 40)
    answer = told(images, sizes, loss="mse")
    assert [column.name for column in answer.columns] == ["x[0]", "x[1]", "x[2]", "y"]
    assert answer.columns[1].deviation == pytest.approx(images[..., 1].std(), abs=0.05)
    assert answer.columns[3].mean == pytest.approx(sizes.mean(), abs=0.005)
    assert answer.classes == {}
    assert len(Pooled({"a": answer}).inputs()) == 3


def test_no_small_count_of_a_class_follows_from_the_others() -> None:
    rng = np.random.default_rng(0)
    for _ in range(2000):
        counts = {str(n): int(count) for n, count in enumerate(rng.integers(0, 40, 4))}
        shown = shown_counts(counts, 10)
        withheld = [counts[name] for name, count in shown.items() if count is None]
        assert all(count is None or count == counts[name] >= 10 for name, count in shown.items())
        assert bool(withheld) == (min(counts.values()) < 10)
        assert len(withheld) in (0, 4) or (len(withheld) > 1 and sum(withheld) >= 10)


def test_a_rare_label_that_the_task_does_not_declare_is_not_named() -> None:
    labels = np.array([0] * 120 + [1] * 78 + [7] * 2)
    assert told(patients(1), labels).classes == {"0": 120}


def test_few_missing_values_and_rare_values_are_withheld() -> None:
    x = np.zeros((200, 5))
    x[:, 0] = patients(1)[:, 0]
    x[:3, 0] = np.nan  # the count of values would tell of these three
    x[:2, 1] = 1  # the mean would tell of two
    x[:, 2] = [2] + [1] * 99 + [0] * 100  # mean and deviation would tell of one
    x[:, 3] = [*range(5), *[np.nan] * 195]
    x[:50, 4] = 1
    few, rare, three, empty, common = told(x).columns
    assert (few.count, few.missing) == (None, None)
    assert few.mean == pytest.approx(60, abs=2)
    assert {rare.mean, rare.deviation, three.mean, three.deviation} == {None}
    assert empty == Column(name="x[3]")
    assert (common.count, common.missing, common.mean) == (200, 0, 0.25)


def test_a_few_new_or_removed_examples_do_not_follow_from_an_earlier_answer() -> None:
    x = patients(1, 240)
    y = np.array([0, 1] * 100 + [0] * 39 + [1])
    first = told(x[:200], y[:200])
    for count in (199, 209):
        with pytest.raises(Withheld, match="differs by less than 10 from an earlier answer"):
            told(x[:count], y[:count], [first])
    assert told(x[:200] * 88, y[:200], [first]).classes == {"0": 100, "1": 100}
    assert told(x, y, [first], classes=["0", "1"]).classes == {"0": None, "1": None}


def test_the_policy_chooses_the_columns_and_a_small_site_tells_nothing() -> None:
    answer = told(patients(1), may_leave=("age",), columns=["age", "creatinine"])
    assert answer.columns[0].mean is not None
    assert (answer.columns[1], answer.classes) == (Column(name="creatinine"), {})
    with pytest.raises(Withheld, match="fewer than 10 examples"):
        told(patients(1, 9))


def test_the_largest_answer_fits_into_a_letter_and_a_larger_one_is_refused() -> None:
    numbers = {"count": 2**40, "missing": 2**40, "mean": -1 / 3e9, "deviation": 1 / 3e9}
    columns = [Column(name="名" * MAX_NAME, **numbers)] * MAX_COLUMNS
    classes: dict[str, int | None] = {f"{n:名>{MAX_NAME}}": 2**40 for n in range(MAX_CLASSES)}
    answer = Statistics(request_id="request", columns=columns, classes=classes)
    assert len(answer.body()) <= MAX_LETTER_BYTES
    with pytest.raises(Withheld, match="more than 2,000 columns"):
        told(np.zeros((10, MAX_COLUMNS + 1)))


def one_hot(*counts: int) -> np.ndarray:
    return np.eye(len(counts))[np.repeat(np.arange(len(counts)), counts)]


@pytest.mark.parametrize(
    ("x", "shown"),
    [
        (one_hot(120, 3, 60, 17), [0, 2]),
        (one_hot(120, 3, 73, 4), [0]),  # the two rare ones are few together
        (one_hot(120, 6, 68, 6), [0, 2]),
        (one_hot(3, 120, 60, 17)[:, 1:], [0, 1]),  # the rare category has no column
        (2 * one_hot(120, 3, 60, 17) - 1, [0, 2]),
        (np.vstack([one_hot(120, 3, 60, 17), np.full((30, 4), np.nan)]), [0, 2]),
        (np.insert(one_hot(120, 3, 77), 1, np.arange(200) % 2, axis=1), [0, 1]),
        (np.hstack([one_hot(150, 50), one_hot(17, 3, 180), one_hot(100, 100)]), [0, 1, 4, 5, 6]),
        (one_hot(120, 10, 70), [0, 1, 2]),
    ],
)
def test_no_rare_category_follows_from_its_siblings(x: np.ndarray, shown: list[int]) -> None:
    columns = told(x).columns
    assert [place for place, one in enumerate(columns) if one.mean is not None] == shown
    assert [place for place, one in enumerate(columns) if one.deviation is not None] == shown


def test_a_few_changed_missing_values_do_not_follow_from_an_earlier_answer() -> None:
    def counts(examples: int, lacking: int, left_out: int, *earlier: Statistics) -> Statistics:
        x = patients(1, examples)
        x[:lacking, 0] = np.nan
        y = np.arange(examples) % 2
        note(Origin(missing=(("x[0]", left_out),)), y)
        return told(x, y, earlier)

    first = counts(200, 30, 20)
    expected = {
        (200, 30, 20): (170, 50),
        (200, 28, 20): (None, None),
        (240, 33, 20): (None, None),  # three of the new examples have no value
        (240, 67, 20): (None, None),  # three of them have one
        (200, 30, 21): (170, None),
        (240, 50, 23): (190, None),
        (240, 50, 40): (190, 90),
    }
    for now, (count, missing) in expected.items():
        column = counts(*now, first).columns[0]
        assert (column.count, column.missing) == (count, missing), now
        assert (column.mean is None) == (count is None), now


def test_an_earlier_answer_counts_whatever_its_columns_were() -> None:
    texts = np.array(["a letter"] * 200)
    first = told(texts)
    for x in (texts[:199], patients(1, 199)):
        with pytest.raises(Withheld, match="differs by less than 10 from an earlier answer"):
            told(x, earlier=[first])
    relabelled = np.array([0] * 101 + [1] * 99)
    assert told(texts, relabelled, [first]).classes == {}
