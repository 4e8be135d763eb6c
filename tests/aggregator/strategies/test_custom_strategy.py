"""A strategy from a user's file: what it may be, and what is said where it is not."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from fluffle.aggregator.strategies.base import Strategy, model_of
from fluffle.aggregator.strategies.registry import find_user_strategy, make_strategy
from fluffle.schemas import ClientUpdate, Experiment, RunStamp, Tensors, UserError
from fluffle.schemas.tensors import GIVEN
from tests.docs import example

GOOD = example("docs/own-method.md", "class HalfLife(Strategy)")
WEIGHTS: Tensors = {"trainable/0": np.ones(3, np.float32), "non_trainable/0": np.ones(2)}


def update(values: float, examples: int = 10) -> ClientUpdate:
    return ClientUpdate(
        run=RunStamp(run_id="r", run_started=0, epoch=1),
        update_id="u",
        client="c",
        turn=0,
        base_version=0,
        worker="w",
        sends="delta",
        examples=examples,
        tensors={key: np.full_like(array, values) for key, array in WEIGHTS.items()},
    )


def load(folder: Path, code: str, name: str = "own.py:HalfLife", **parameters: object) -> Strategy:
    (folder / "own.py").write_text(code)
    aggregation = {"strategy": name, "parameters": parameters}
    return make_strategy(Experiment.model_validate({"aggregation": aggregation}), folder)


@pytest.mark.parametrize("name", ["own.py:HalfLife", "own:HalfLife"])
def test_the_example_of_the_documentation_has_fewer_than_forty_lines_and_does_what_it_says(
    tmp_path: Path, name: str
) -> None:
    assert len(GOOD.splitlines()) < 40
    strategy = load(tmp_path, GOOD, name, versions=2.0)
    assert strategy.sends == "delta"

    # Given a fresh update, and one that is four versions old: a quarter of the weight
    state = strategy.accept(strategy.init(WEIGHTS), update(1.0), 0)
    state = strategy.step(strategy.accept(state, update(6.0), 4))

    # Then their weighted mean is (1 + 6 / 4) / (1 + 1 / 4) = 2
    assert model_of(state)["trainable/0"].tolist() == [3.0] * 3
    assert model_of(state)["non_trainable/0"].tolist() == [2.0] * 2


STEP = "        return next_version(state, formula)"
ACCEPT = "        return add_to_buffer(state, weight, update.tensors)"


@pytest.mark.parametrize(
    ("code", "says"),
    [
        ("class HalfLife: pass", "HalfLife in own.py lacks these methods: init, accept, step"),
        (GOOD.replace("def step", "def close"), "HalfLife in own.py lacks these methods: step"),
        (GOOD.replace('"changes"', '"deltas"'), "must set sends = 'delta' or sends = 'weights'"),
        (GOOD.replace("HalfLife", "QuarterLife"), "own.py has no HalfLife"),
        (
            "import fluffles",
            "own.py cannot be loaded: own.py, line 1: ModuleNotFoundError: No module named",
        ),
        ("x = 1\ndef f(:", "own.py cannot be loaded: own.py, line 2: SyntaxError"),
        (GOOD.replace("rate: float", "speed: float"), "[aggregation.parameters]: TypeError: "),
    ],
)
def test_a_file_that_holds_no_strategy_is_said_in_one_line(
    tmp_path: Path, code: str, says: str
) -> None:
    with pytest.raises(UserError) as caught:
        load(tmp_path, code, rate=0.5)
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_file_that_is_not_there_is_named(tmp_path: Path) -> None:
    experiment = Experiment.model_validate({"aggregation": {"strategy": "none.py:HalfLife"}})
    with pytest.raises(UserError, match=r"there is no file .*none\.py"):
        make_strategy(experiment, tmp_path)


@pytest.mark.parametrize(
    ("code", "says"),
    [
        (GOOD.replace(ACCEPT, "        1 / 0"), "failed: own.py, line 20: ZeroDivisionError"),
        (GOOD.replace(ACCEPT, "        pass"), "HalfLife.accept in own.py returned NoneType"),
        (GOOD.replace(STEP, "        return {}"), "model/trainable/0 is missing"),
        (
            GOOD.replace(STEP, "        return {**next_version(state, formula), 'server/x': 1}"),
            "HalfLife.step in own.py returned server/x, which is not an array of numbers",
        ),
        (GOOD.replace(ACCEPT, "        return state | {'server/t': 0}"), "such as np.array(0)"),
        (GOOD.replace(ACCEPT, "        return state"), "Call add_to_buffer in accept()"),
        (
            GOOD.replace(STEP, "        return {k: a * 1.5j for k, a in state.items()}"),
            "returned model/trainable/0, which is not an array",
        ),
        (
            GOOD.replace(STEP, "        return {**state, 'Server': state['model/trainable/0']}"),
            "returned the key 'Server'",
        ),
        (
            GOOD.replace(STEP, "        return {k: a * float('inf') for k, a in state.items()}"),
            "HalfLife.step in own.py returned NaN or infinity in model/trainable/0",
        ),
    ],
)
def test_what_it_does_wrong_later_is_said_in_one_line_too(
    tmp_path: Path, code: str, says: str
) -> None:
    strategy = load(tmp_path, code)
    with pytest.raises(UserError) as caught:
        strategy.step(strategy.accept(strategy.init(WEIGHTS), update(1.0), 0))
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("sends", ["changes", "delta", "weights"])
def test_the_advice_after_a_divergence_knows_who_gets_untrained_tensors(
    tmp_path: Path, sends: str
) -> None:
    own = find_user_strategy(load(tmp_path, GOOD.replace('"changes"', repr(sends))))
    assert own is not None
    own.accept(own.init(WEIGHTS), update(1.0), 0)
    assert ("sends = 'changes'" in (own.divergence_advice() or "")) == (sends != "changes")


EACH_KEY = """
class Last:
    sends = {!r}
    def init(self, weights):
        return {{"model/" + key: array for key, array in weights.items()}}
    def accept(self, state, update, staleness):
        return {{key: update.tensors[key.removeprefix("model/")] for key in state}}
    def step(self, state):
        return state
"""


@pytest.mark.parametrize("sends", ["changes", "delta", "weights"])
def test_an_update_has_each_weight_that_it_sees_even_with_given_frozen_ones(
    tmp_path: Path, sends: str
) -> None:
    own = load(tmp_path, EACH_KEY.format(sends), "own.py:Last")
    first = {f"{GIVEN}base": np.full(2, 7.0)} | WEIGHTS
    model = model_of(own.step(own.accept(own.init(first), update(3.0), 0)))
    assert [(key, one[0]) for key, one in model.items()] == [*zip(first, (7, 3, 3), strict=True)]


def test_a_file_may_import_its_neighbours_and_shadows_none_of_ours(tmp_path: Path) -> None:
    (tmp_path / "neighbour.py").write_text("RATE = 0.5")
    (tmp_path / "worker.py").write_text("raise RuntimeError('not this one')")
    code = "from neighbour import RATE\nimport fluffle.worker.tasks.task\n" + GOOD
    load(tmp_path, code.replace("= 1.0\n\n", "= RATE\n\n"))


def test_a_strategy_that_asks_clients_for_more_may_be_built_on_ours(tmp_path: Path) -> None:
    code = (
        "from fluffle.aggregator.strategies.methods.scaffold import Scaffold\n"
        "class HalfLife(Scaffold):\n"
        "    def __init__(self): super().__init__(1.0, 5, 'II')\n"
    )
    strategy = load(tmp_path, code)
    assert getattr(strategy, "asks", None) == "control-variate-II"


def test_importing_what_a_strategy_is_made_of_imports_neither_tensorflow_nor_the_command_line() -> (
    None
):
    code = (
        "import sys; from fluffle import Strategy, next_version; "
        "sys.exit(bool({'tensorflow', 'keras', 'typer', 'pika'} & set(sys.modules)))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
