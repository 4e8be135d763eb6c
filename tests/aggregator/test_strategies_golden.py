"""Every strategy, step by step, against vectors made from the papers' equations.

The vectors in ``golden/*.json`` are written by ``golden/make.py``, which knows nothing of Fluffle.
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.strategies.base import broadcast_of
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import ClientUpdate, Experiment, RunStamp, Tensors
from fluffle.schemas.tables.aggregation import strategies
from fluffle.schemas.tensors import GIVEN

GOLDEN = Path(__file__).parent / "golden"
STORIES = sorted(path.stem for path in GOLDEN.glob("*.json"))
RUN = RunStamp(run_id="golden", run_started=0, epoch=1)


def tensors_of(story: dict[str, Any], values: dict[str, list[float]]) -> Tensors:
    return {
        key: np.array(values[key], dtype).reshape(shape)
        for key, (dtype, shape) in story["shapes"].items()
        if key in values
    }


def assert_equal_to_the_last_bits(got: Tensors, expected: Tensors) -> None:
    assert list(got) == list(expected)
    for key, array in got.items():
        assert array.dtype == expected[key].dtype
        assert array.shape == expected[key].shape
        if array.dtype == np.float32:
            np.testing.assert_array_max_ulp(array, expected[key], maxulp=1)
        else:
            np.testing.assert_allclose(array, expected[key], rtol=1e-13, atol=1e-15, err_msg=key)


def test_there_is_a_story_for_every_strategy_optimizer_and_staleness() -> None:
    told = [json.loads((GOLDEN / f"{name}.json").read_text())["aggregation"] for name in STORIES]
    assert {table["strategy"] for table in told} == set(strategies())
    assert {t.get("server_optimizer") for t in told if t["strategy"] == "fedbuff"} == {
        *("momentum", "adagrad", "adam", "yogi"),
        None,  # sgd
    }
    assert {t.get("staleness") for t in told if t["strategy"] == "fedbuff"} == {
        *("constant", "polynomial", "hinge"),
    }


@pytest.mark.parametrize(
    "given", [{}, {f"{GIVEN}base": np.ones(3, np.float32)}], ids=["all", "part"]
)
@pytest.mark.parametrize("name", STORIES)
def test_every_version_is_the_one_that_the_paper_has(name: str, given: Tensors) -> None:
    """given: frozen weights of the first model, which every version carries and no update has."""
    # Given the story's strategy, and its first model
    story = json.loads((GOLDEN / f"{name}.json").read_text())
    participation = {"mode": story.get("mode", "concurrent")}
    tables = {
        "training": {"optimizer": "sgd"},
        "participation": participation,
        "aggregation": story["aggregation"],
    }
    # A story names every parameter of s(tau), those too that its kind of s does not use.
    experiment = Experiment.stored(json.dumps(tables))
    strategy = make_strategy(experiment)
    state = strategy.init(tensors_of(story, story["initial"]) | given)
    version = turn = 0

    for event in story["events"]:
        if "update" in event:
            # When an update arrives from a client that trained an older version
            turn += 1
            told = event["update"]
            update = ClientUpdate(
                run=RUN,
                update_id=f"u{turn}",
                client=told.get("client", "c"),
                turn=turn,
                base_version=told["base_version"],
                worker="w",
                sends=strategy.sends,
                examples=told["examples"],
                tensors=tensors_of(story, told["tensors"]),
            )
            staleness = version - update.base_version
            if experiment.max_staleness is None or staleness <= experiment.max_staleness:
                state = strategy.accept(state, update, staleness)
        else:
            # Then what goes out after each step is the paper's
            state = strategy.step(state)
            version += 1
            expected = tensors_of(story, event["step"])
            sent = broadcast_of(strategy, state)
            assert_equal_to_the_last_bits({name: sent.pop(name) for name in given}, given)
            assert_equal_to_the_last_bits(sent, expected)
    assert version >= 7


def test_the_script_writes_these_files_and_no_others(tmp_path: Path) -> None:
    copy = tmp_path / "make.py"
    copy.write_bytes((GOLDEN / "make.py").read_bytes())
    subprocess.run([sys.executable, copy], check=True)
    for name in STORIES:
        text, numbers = _apart(tmp_path / f"{name}.json")
        stored_text, stored_numbers = _apart(GOLDEN / f"{name}.json")
        assert text == stored_text
        # The last bit of the C library's logarithm and cosine depends on the processor.
        assert numbers == pytest.approx(stored_numbers, rel=1e-12, abs=1e-14)


def _apart(file: Path) -> tuple[list[str], list[float]]:
    """Returns the text around a file's fractions, and the fractions."""
    parts = re.split(r"(-?\d+\.\d+(?:e-?\d+)?)", file.read_text())
    return parts[::2], [float(part) for part in parts[1::2]]
