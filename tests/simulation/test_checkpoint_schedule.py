"""When a checkpoint is due."""

import time

import pytest

from fluffle.simulation.checkpoint_schedule import CheckpointSchedule
from tests.simulation.stopping import experiment


@pytest.mark.parametrize("size", [10**6, 10**9, 10**10])
@pytest.mark.parametrize("hours", [0.01, 0.1, 10])
def test_checkpoints_take_less_than_three_percent(
    size: int, hours: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a run with a version each second, and a disk that takes 150 MB/s
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    versions = round(hours * 3600)
    schedule = CheckpointSchedule(experiment(experiment={"versions": versions}), pauses=False)
    saved = []
    for version in range(versions):
        now += 1
        if schedule.is_due(version, 0.0, lambda: size):
            saved.append(version)
            now += size / 150e6
            schedule.saved(size / 150e6)
    assert now - versions < 0.03 * versions
    # And a small one is saved every two minutes and before the end, a large one in a long run
    if size == 10**6:
        assert (len(saved) >= hours * 30, saved[-1]) == (True, versions - 1)
    assert saved or hours < 10
