"""A run of 0.7.0 whose strategy stores its momentum in a formula, where that release lost it."""

from pathlib import Path

import pytest

import fluffle as fl
from tests.archives import untar

pytestmark = pytest.mark.filterwarnings("ignore:Version .* is much worse")  # its loss is its weight


def test_its_replay_says_why_it_differs_and_it_continues_with_the_momentum(tmp_path: Path) -> None:
    untar(Path(__file__).parent / "9a5bdb99/lost_momentum.tar.gz", tmp_path)
    stored = fl.load(tmp_path / "run")
    assert stored.verify()
    assert "Releases before 0.8.0 lost some changes" in str(stored.verify(replay=True))
    before, more = float(stored.weights()["trainable/w"][0]), 5 - stored.summary["versions"]
    how = {"out": tmp_path / "run", "clock": "virtual", "slots": 1, "progress": False}
    done = fl.run(tmp_path / "experiment.toml", versions=5, **how)
    assert done.weights()["trainable/w"][0] > before + more
