"""What a program cannot do with its results is said before it trains."""

import sys
import warnings

import pytest

import fluffle as fl
from tests.toy import TABLES, write_toy


@pytest.mark.parametrize(("library", "extra"), [("pandas", "pandas"), ("matplotlib", "report")])
def test_a_sweep_and_a_run_warn_of_a_library_that_is_not_installed(
    tmp_path, monkeypatch, library, extra
):
    monkeypatch.chdir(tmp_path)
    write_toy(tmp_path)
    monkeypatch.setitem(sys.modules, library, None)
    said = rf"need {library}.*'fluffle\[{extra}\]'"
    # A sweep that is refused before anything trains
    with pytest.warns(UserWarning, match=said) as warned, pytest.raises(fl.UserError):
        fl.sweep(TABLES, {"quorum": [1, 2]}, clock="wrong")
    assert warned[0].filename == __file__
    with pytest.warns(UserWarning, match=library), pytest.raises(fl.UserError):
        fl.run("missing.toml")


def test_nothing_is_said_where_all_is_there(tmp_path):
    pytest.importorskip("pandas")
    pytest.importorskip("matplotlib")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(fl.UserError):
            fl.run(tmp_path / "missing.toml")
