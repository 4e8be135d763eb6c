"""Trainings that failed stand in every summary that a person reads."""

import fluffle as fl
from fluffle.commands.sweep import _columns
from tests.runs import write_run


def test_a_run_in_python_names_its_failures(tmp_path):
    run = fl.load(write_run(tmp_path / "run"))
    assert "failures 1" in repr(run)
    assert "<th style='text-align:left'>failures</th><td>1</td>" in run._repr_html_()
    calm = fl.load(write_run(tmp_path / "calm", losses=False))
    assert "failures" not in repr(calm)


def test_a_sweeps_table_has_a_column_for_them_where_there_are_any():
    row = {"quorum": 3, "seeds": 2, "accuracy": 0.5, "failures": 0.0}
    assert "failures" not in _columns([row])
    assert "failures" in _columns([row, row | {"failures": 1.5}])
