"""A language task trains its adapter with DP-SGD."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.engines.dry_run import check
from tests.worker.private_tasks import experiment_of, summed, trainer_of
from tests.worker.private_tasks import new_journal as new_journal

pytest.importorskip("peft")
pytestmark = [pytest.mark.extras, pytest.mark.slow]

ROWS = [{"text": "word " * length} for length in range(1, 7)]


def test_one_more_text_changes_the_adapter_by_the_norm(tiny: Path) -> None:
    tasks = [fl.language_task(tiny, rows, lora=2, test=ROWS) for rows in (ROWS, ROWS[1:])]
    check(experiment_of(tasks[0]))
    more, fewer = (summed(trainer_of(task, dp_sgd={"clip_norm": 0.01})) for task in tasks)
    assert np.linalg.norm(more - fewer) == pytest.approx(0.01, rel=1e-3)
    with pytest.raises(UserError, match="would move others"):
        check(experiment_of(fl.language_task(tiny, ROWS, lora=2, test=0.3)))


CHAT = {"system": "Be brief.", "question": "Who?", "context": "A note.", "answer": "Nobody."}


@pytest.mark.parametrize(
    ("usual", "odd", "arguments"),
    [
        (CHAT, {"Question": "Why?", "Answer": "So."}, {}),
        (CHAT, CHAT | {"text": "word"}, {}),
        (CHAT, CHAT | {"System": "word"}, {"prompt": "question", "answer": "answer"}),
        ({"text": "a word"}, {"text": "word", "label": "a"}, {}),
        ({"text": "a word"}, {"text": ["word"]}, {}),
        ({"text": "word", "label": "b"}, {"text": "word", "label": "c"}, {"classes": ["a", "b"]}),
    ],
)
def test_a_site_reads_each_row_alone(tiny: Path, usual: Any, odd: Any, arguments: Any) -> None:
    def read(*rows: Any) -> list[Any]:
        task: Any = fl.language_task(tiny, [*rows], test=[usual], **arguments)
        texts = task.read.texts("dataset")
        examples = zip(texts.data.x, texts.tokens, texts.data.y.tolist(), strict=True)
        return [(np.array(one).tolist(), y) for row, one, y in examples if rows[row] is usual]

    expected = read(usual, usual)
    with reading_context(at_site=True, by_patient=True):
        assert read(usual, usual, odd) == read(odd, usual, usual) == expected


@pytest.mark.parametrize("writer", ["csv", "json", "parquet"])
def test_a_missing_label_costs_only_its_row(tiny: Path, tmp_path: Path, writer: str) -> None:
    frame = pytest.importorskip("pandas").DataFrame({"text": [*"abc"], "label": [1, None, 0]})
    file = tmp_path / f"t.{writer}"
    getattr(frame, f"to_{writer}")(file, **{"orient": "records"} if writer == "json" else {})
    with reading_context(at_site=True, by_patient=True):
        task: Any = fl.language_task(tiny, file, test=file, classes=[0, 1])
        assert task.read.texts("dataset").data.y.tolist() == [1, 0]
