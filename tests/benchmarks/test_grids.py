"""What tables are measured with: every setting is one that Fluffle takes, and data are as said."""

import importlib.util
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.config.python_arguments import resolve

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


def script(name: str) -> Any:
    path = BENCHMARKS / name
    spec = importlib.util.spec_from_file_location(name.replace("/", "_")[:-3], path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_every_method_of_the_asynchronous_table_is_an_experiment() -> None:
    methods = script("async/methods.py")
    for method, of_method in methods.METHODS.items():
        is_tuned = method != methods.DEFAULT
        settings = [*methods.tried(method)] if is_tuned else [{}]
        assert len(settings) == 8 or not is_tuned
        for cell in methods.GRID[:2]:
            given = {**cell.settings, **of_method(cell.in_flight), **settings[0]}
            found = resolve(methods.COMMON, given, None).experiment
            assert found.concurrency == cell.in_flight


def test_every_row_of_niid_bench_is_an_experiment() -> None:
    niid = script("niid/rows.py")
    for skew in niid.SKEWS.values():
        for method in niid.METHODS.values():
            found = resolve(niid.COMMON, {**skew, **method}, niid.HERE).experiment
            assert found.quorum == 10


def test_a_device_of_fedprox_has_two_digits_and_ten_images_at_least() -> None:
    labels = np.random.default_rng(0).integers(0, 10, 7000)
    dealt = script("fedprox/mnist.py").deal(labels, 100, np.random.default_rng(1))
    assert len(np.unique(dealt.images)) == len(dealt.images) > 3500
    for device in range(100):
        own = dealt.owners == device
        digits = {device % 10, (device + 1) % 10}
        assert set(labels[dealt.images[own]].tolist()) == digits
        assert own.sum() >= 10
        assert (own & ~dealt.tested).sum() == int(0.9 * own.sum())
