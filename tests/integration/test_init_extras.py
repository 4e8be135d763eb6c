"""``fluffle init``: what it writes for PyTorch and scikit-learn runs as it stands."""

from pathlib import Path

import pytest

from tests.integration.processes import Start, verified


@pytest.mark.extras
@pytest.mark.parametrize("kind", ["pytorch", "sklearn"])
def test_a_task_of_another_framework_runs_without_a_change(
    start: Start, tmp_path: Path, kind: str
) -> None:
    if kind == "pytorch":
        pytest.importorskip("torch")
    else:
        pytest.importorskip("sklearn")
    # Given a person who brings this framework
    assert start("init", tmp_path / "first", "--kind", kind).wait() == 0
    # When they run what they got
    out = tmp_path / "out"
    experiment = tmp_path / "first" / "experiment.toml"
    done = start("run", experiment, "--slots", 1, "--out", out, "--json")
    # Then it has learned
    assert done.wait() == 0, done.output
    assert done.summary()["failures"] == 0
    assert done.summary()["accuracy"] > 0.7
    verified(start, out)
