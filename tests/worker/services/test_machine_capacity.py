"""How many workers a machine admits."""

import random

import pytest

from fluffle.base.memory import MemoryLimit
from fluffle.base.sizes import GB, MB
from fluffle.worker.services.machine_capacity import PAUSED_S, UNMEASURED, Claim, shortage

ROOMY = [MemoryLimit("machine", 1000 * GB, 1000 * GB)]


def claim(**facts):
    usual = {"limits": ["machine"], "cores": [0, 1], "working_slots": 1, "is_measured": True}
    return Claim(**usual | {"needs": GB, "is_cpu_bound": True} | facts)


@pytest.mark.parametrize("sees_use", [True, False])
def test_whenever_workers_come_grow_and_leave_their_peaks_fit_and_little_is_wasted(sees_use):
    for seed in range(200):
        rng = random.Random(seed)
        total = rng.choice([4, 8, 24, 200]) * GB
        needs = int(rng.uniform(0.02, 0.9) * total)
        admitted = []
        for step in range(160):
            if admitted and step < 100 and rng.random() < 0.2:
                admitted.pop(rng.randrange(len(admitted)))
            for one in admitted:
                one.used = rng.randrange(needs)
            free = total - sum(one.used for one in admitted)
            limits = [MemoryLimit("machine", total, free if sees_use else None)]
            if shortage(claim(), admitted, limits, MB) is None:
                admitted.append(claim(needs=needs))
            assert 0 < len(admitted) * needs <= total
        assert (len(admitted) + 2) * needs + GB > total


def test_an_estimate_gives_no_certain_answer():
    small = [MemoryLimit("machine", 8 * GB, 7 * GB)]
    assert shortage(claim(), [claim(needs=0, is_measured=False)], ROOMY, MB) is UNMEASURED
    assert shortage(claim(), [claim(needs=5 * GB, is_measured=False)], small, MB) is UNMEASURED
    assert "about 5 GB" in shortage(claim(), [claim(needs=5 * GB)], small, MB).reason


def test_a_containers_own_limit_is_not_shared():
    limits = [*ROOMY, MemoryLimit("group 7", GB, GB)]
    assert shortage(claim(), [claim()], limits, MB) is None
    assert shortage(claim(), [claim(limits=["machine", "group 7"])], limits, MB)


@pytest.mark.parametrize(
    ("others", "size", "has_room"),
    [
        ({}, 45 * MB, False),
        ({}, MB, True),
        ({"is_cpu_bound": False}, 45 * MB, True),
        ({"cores": [2, 3]}, 45 * MB, True),
        ({"working_slots": 0}, 45 * MB, True),
        ({"at": -100.0}, 45 * MB, True),
        ({"gpu": "another"}, 45 * MB, True),
    ],
)
def test_only_workers_that_compute_a_large_model_take_a_core(others, size, has_room):
    assert (shortage(claim(), [claim(**others)] * 2, ROOMY, size) is None) == has_room


@pytest.mark.parametrize("needs", [0, GB, 50 * GB])
@pytest.mark.parametrize("size", [None, MB, 45 * MB])
def test_nobody_waits_for_the_measurement_of_a_frozen_worker(needs, size):
    small = [MemoryLimit("machine", 8 * GB, 7 * GB)]
    frozen = claim(needs=needs, is_measured=False, at=-PAUSED_S)
    assert shortage(claim(), [frozen] * 2, small, size) is None
    # The worker that has replaced them is awaited as any first one
    loading = claim(needs=0, is_measured=False)
    assert shortage(claim(), [frozen, loading], small, size) is UNMEASURED


def test_a_frozen_worker_keeps_the_memory_that_it_is_known_to_need():
    frozen = claim(needs=5 * GB, used=4 * GB, at=-PAUSED_S)
    assert shortage(claim(), [frozen], [MemoryLimit("machine", 8 * GB, 4 * GB)], MB).is_certain
