"""What readers understood of files is logged before a run trains, once in each run."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest

from fluffle import ClientData, Examples, Task, UserError, run
from fluffle.base.logs import command_logging
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.sweeps.run_execution import only_warnings
from fluffle.worker.data.reader_log import log_lines
from fluffle.worker.data.readings import end_run
from fluffle.worker.tasks.task import examples_of

TREES = "trees.csv: 4 rows"


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """As in a new script: nothing was read, and nothing listens until a run begins."""
    with listening():
        log_lines()
    end_run()
    logger = logging.getLogger("fluffle")
    before = logger.level
    logger.setLevel(logging.WARNING)
    yield
    logger.setLevel(before)
    end_run()


def read(line: str = TREES) -> ClientData:
    """What a reader gives."""
    return ClientData(np.ones((4, 2)), np.arange(4), understood=line)


def run_of(make: Any) -> list[str]:
    """What a run logs that asks such a task twice for its examples."""

    class Trees(Task):
        def model(self) -> Any:
            raise NotImplementedError

        def dataset(self) -> Examples:
            return make()

        def test(self) -> Examples:
            return make()

    with listening() as lines:
        task = Trees(1, PartitionTable(), 0)
        for part in ("dataset", "test", "dataset"):
            examples_of(task, part)
    end_run()
    return lines


@contextmanager
def listening() -> Iterator[list[str]]:
    said: list[str] = []
    with command_logging("info", "text") as lines:
        lines.setFormatter(logging.Formatter())
        lines.write = said.append
        yield said


def test_each_run_says_once_what_its_examples_were_read_from() -> None:
    # Given data that a script reads before its runs, some of which no run uses
    trees, photos = read(), read("photos: 4 pictures")
    train, _ = trees.split(0.5)
    makes = {
        "the examples": lambda: trees.examples,
        "a slice": lambda: Examples(trees.x[:2], trees.y[:2]),
        "scaled inputs": lambda: Examples(trees.x / 255, trees.y),
        "a reader": lambda: read().examples,
    }
    # When tasks give them in several ways, each run says so once
    assert {name: run_of(make) for name, make in makes.items()} == {name: [TREES] for name in makes}
    assert run_of(lambda: train.examples) == [TREES, train.division.line]
    assert run_of(lambda: photos.examples) == ["photos: 4 pictures"]


def test_arrays_that_a_script_made_of_those_that_it_read_lose_no_line() -> None:
    trees = read()
    assert run_of(lambda: Examples(trees.x / 255, trees.y + 1)) == [TREES]


def test_a_command_says_it_when_a_file_is_read() -> None:
    with listening() as lines:
        read()
        read()
    assert lines == [TREES]


def test_a_sweep_logs_the_line_and_hides_the_progress_of_its_runs() -> None:
    with listening() as lines, only_warnings():
        logging.getLogger("fluffle.runner.services").info("version 1")
        read()
    assert lines == [TREES]


def test_a_refused_run_leaves_no_line_for_the_next(tmp_path) -> None:
    read()
    with pytest.raises(UserError):
        run(task="no such task", out=tmp_path)
    assert run_of(lambda: Examples(np.ones((4, 2)), np.arange(4))) == []
