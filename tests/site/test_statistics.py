"""What a site tells about its examples, what it withholds, and what the organiser makes of it."""

from typing import Any

import numpy as np
import pytest

from fluffle.organiser.statistics.pooling import PooledStatistics, Total
from fluffle.schemas.study.letters import MAX_LETTER_BYTES
from fluffle.schemas.study.statistics import (
    MAX_CLASSES,
    MAX_COLUMNS,
    MAX_NAME,
    ColumnStatistics,
    Statistics,
)
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.site.measurements.data_statistics import StatisticsWithheld, statistics_of
from fluffle.site.policy.rules import SharedStatistics
from fluffle.site.training_process.raw_columns import raw_columns_of
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.tasks.task import Task


def told(
    x: Any,
    y: Any = None,
    noise: float = 0.0,
    secret: bytes = b"secret",
    may_leave: tuple[str, ...] = ("*",),
    **declared: Any,
) -> Statistics:
    """The answer of a site with these examples. declared: attributes of its task."""
    examples = Examples(x, np.arange(len(x)) % 2 if y is None else y)
    methods = {"dataset": lambda _: examples, "test": lambda _: examples, "model": lambda _: None}
    task = type("Given", (Task,), methods | declared)(0, PartitionTable(), 0)
    return statistics_of(
        raw_columns_of(task), "request", SharedStatistics(may_leave=may_leave, noise=noise), secret
    )


def patients(seed: int, count: int = 200, unit: float = 1.0, older: float = 0.0) -> np.ndarray:
    rng = np.random.default_rng(seed)
    return np.stack([rng.normal(60 + older, 10, count), unit * rng.lognormal(0, 0.3, count)], 1)


def pooled(noise: float = 2.0, **sites: np.ndarray) -> PooledStatistics:
    return PooledStatistics(
        {site: told(x, noise=noise, columns=["age", "creatinine"]) for site, x in sites.items()}
    )


def test_pooled_values_are_those_of_all_examples_together() -> None:
    sites = {"a": patients(1, 50), "b": patients(2, 400, older=6), "c": patients(3)}
    sites["b"][:40, 0] = np.nan
    found = pooled(0.0, **sites)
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
    found = PooledStatistics(
        {site: told(patients(1), columns=names) for site, names in orders.items()}
    )
    assert found.inputs() == []
    assert "not have the same columns in the same order" in next(found.differences())


def test_long_names_stay_apart() -> None:
    names = ["How often in the last four weeks have you felt, at work or home, " + n for n in "ab"]
    answer = told(patients(1), columns=names, classes=names)
    assert (len(PooledStatistics({"a": answer}).inputs()), len(answer.classes)) == (2, 2)


def test_images_have_a_column_for_each_channel_and_a_measured_target_is_a_column() -> None:
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (40, 6, 6, 3), np.uint8)
    sizes = rng.normal(5, 2, 40)
    answer = told(images, sizes, loss="mse")
    assert [column.name for column in answer.columns] == ["x[0]", "x[1]", "x[2]", "y"]
    assert answer.columns[1].deviation == pytest.approx(images[..., 1].std(), abs=0.05)
    assert answer.columns[3].mean == pytest.approx(sizes.mean(), abs=0.005)
    assert answer.classes == {}
    assert len(PooledStatistics({"a": answer}).inputs()) == 3


def test_a_rare_label_that_the_task_does_not_declare_is_not_named() -> None:
    labels = np.array([0] * 120 + [1] * 78 + [7] * 2)
    assert told(patients(1), labels).classes == {"0": 120, "1": 78}


@pytest.mark.slow
@pytest.mark.parametrize("ones", [0, 2, 18])
def test_one_changed_value_disappears_in_the_noise(ones: int) -> None:
    def means(count: int) -> np.ndarray:
        x = np.arange(200)[:, None] < count
        return np.array([told(x, None, 2.0, b"%d" % n).columns[0].mean for n in range(200)])

    change = means(ones + 1) - means(ones)
    assert change.std() > 2 * 0.005
    assert 0.4 < (change > 0).mean() < 0.75


def test_asking_again_or_in_another_order_gives_the_same_noise() -> None:
    x = patients(1)
    assert told(x, noise=2.0) == told(x[::-1], noise=2.0) != told(x, noise=2.0, secret=b"other")


def test_an_outlier_does_not_show() -> None:
    x = patients(1)
    x[0, 0] = 1e6
    age = told(x, noise=2.0).columns[0]
    assert (age.mean, age.deviation) == (pytest.approx(60, abs=3), pytest.approx(10, abs=3))


def test_the_policy_chooses_the_columns_and_a_small_site_tells_nothing() -> None:
    answer = told(patients(1), may_leave=("age",), columns=["age", "creatinine"])
    assert answer.columns[0].mean is not None
    assert (answer.columns[1], answer.classes) == (ColumnStatistics(name="creatinine"), {})
    with pytest.raises(StatisticsWithheld, match="about 10 patients or fewer"):
        told(patients(1, 9))


def test_the_largest_answer_fits_into_a_letter_and_a_larger_one_is_refused() -> None:
    numbers = {"count": 2**40, "missing": 2**40, "mean": -1 / 3e9, "deviation": 1 / 3e9}
    columns = [ColumnStatistics(name="名" * MAX_NAME, **numbers)] * MAX_COLUMNS
    classes: dict[str, int | None] = {f"{n:名>{MAX_NAME}}": 2**40 for n in range(MAX_CLASSES)}
    answer = Statistics(request_id="request", columns=columns, classes=classes)
    assert len(answer.body()) <= MAX_LETTER_BYTES
    with pytest.raises(StatisticsWithheld, match="more than 2,000 columns"):
        told(np.zeros((10, MAX_COLUMNS + 1)))
