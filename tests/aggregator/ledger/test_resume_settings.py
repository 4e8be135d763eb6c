"""A run that continues keeps the scales of its columns."""

import pytest

from fluffle.aggregator.ledger.resume_settings import with_original_defaults
from fluffle.schemas import Experiment


def with_scale(scale):
    columns = [
        {"name": "age", "range": [0, 120], "standardize": scale},
        {"name": "days", "range": [0, 365], "role": "target"},
    ]
    return Experiment.model_validate({"task": {"columns": columns}})


@pytest.mark.parametrize("scale", [None, [60.0, 5.0], [54.0, 9.0]])
def test_the_first_scales_stay_and_the_log_says_so_if_they_differ(scale, said):
    stored = with_scale([54.0, 9.0])
    assert with_original_defaults(with_scale(scale), stored).task.columns == stored.task.columns
    assert any("still scales" in line for line in said) == (scale != [54.0, 9.0])
