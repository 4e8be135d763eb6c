"""A run counts only the cores that its job has."""

import os

import pytest

from fluffle.runner.placement import Placement
from fluffle.schemas import Experiment


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="macOS binds nothing to cores")
def test_a_job_with_one_core_has_one_slot():
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        assert Placement().with_slots(Experiment.model_validate({}), "virtual").slots == 1
    finally:
        os.sched_setaffinity(0, allowed)
