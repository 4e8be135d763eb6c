"""What is longer, deeper or more than Fluffle takes is refused at once, in one line."""

from pathlib import Path

import pytest

from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import UserError
from fluffle.sweeps.random_search import Range, sample_settings
from fluffle.worker.training.message_size import check_message_size


@pytest.mark.parametrize(
    ("key", "value", "says"),
    [
        ("task.parameters.a", "[" * 600 + "]" * 600, "nested too deeply"),
        ("aggregation.quorum", "9" * 4301, "a number has more than 4,300 digits"),
        ("aggregation.quorum", "9" * 4000, "aggregation.quorum must be below 2^63"),
        ("aggregation.deadline_s", "0x" + "f" * 4000, "too long to show: Input should be"),
    ],
)
def test_a_value_that_python_cannot_read_is_one_line(
    tmp_path: Path, key: str, value: str, says: str
) -> None:
    path = tmp_path / "long.toml"
    path.write_text(f"{key} = {value}\n")
    with pytest.raises(UserError) as caught:
        load_experiment(path)
    assert says in str(caught.value)
    # And a setting is not taken for another value
    with pytest.raises(UserError) as caught:
        load_experiment(None, [f"{key}={value}"])
    assert len(str(caught.value)) < 400


def test_a_random_search_is_refused_before_it_draws() -> None:
    with pytest.raises(UserError, match="at most 100,000 runs"):
        sample_settings({"a": Range(0.0, 1.0)}, 10**9, 1)


def test_more_draws_add_to_those_that_were_made() -> None:
    grid = {"a": Range(0.001, 1.0, log=True), "b": [1, 2, 3]}
    assert sample_settings(grid, 40, 1)[:20] == sample_settings(grid, 20, 1)


def test_a_weight_of_too_many_dimensions_is_named_before_any_training() -> None:
    with pytest.raises(UserError, match=r"head/kernel has 9 dimensions, but .* at most 8\."):
        check_message_size(
            {"trainable/0": ("float32", (1,) * 9)}, lambda: {"trainable/0": "head/kernel"}
        )
