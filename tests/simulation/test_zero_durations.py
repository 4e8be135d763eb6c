"""Runs in which nothing takes virtual time."""

import pytest

import fluffle as fl
from tests.simulation.pull import TASK


def test_a_deadline_that_cannot_come_is_refused_with_a_remedy(tmp_path):
    (tmp_path / "pull.py").write_text(TASK)
    keys = {"task": "pull.py:Pull", "code": tmp_path, "clients": 3, "versions": 2}
    keys |= {"strategy": "fedfix", "trigger": "deadline", "clock": "virtual", "progress": False}
    with pytest.raises(fl.UserError, match=r"Set devices\.seconds_per_example"):
        fl.run(out=tmp_path / "run", **keys)
    run = fl.run(out=tmp_path / "run", seconds_per_example=0.4, **keys)
    assert run.summary["versions"] == 2
