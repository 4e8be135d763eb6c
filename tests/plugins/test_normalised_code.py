"""What makes other code, and what does not."""

from pathlib import Path

import pytest

from fluffle.aggregator.task_headers import task_headers
from fluffle.plugins.normalised_code import normalise_code
from fluffle.schemas import Experiment
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.worker.tasks.task_hash_check import OtherTask, check_same_task


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (b'a = "# 1"', b'a = "# 2"'),
        (b'a = """\n\n# 1\n"""', b'a = """\n# 1\n"""'),
        (b"if a:\n    b\n    c", b"if a:\n    b\nc"),
        (b"# mixed_precision: None\n# Linear(3)", b"# mixed_precision: None\n# Linear(4)"),
        (b"a = (1", b"a = (2"),
    ],
)
def test_other_code_stays_other_code(one: bytes, other: bytes) -> None:
    assert normalise_code(one) != normalise_code(other)


def test_a_machine_may_have_other_line_ends_and_comments(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_bytes(b"class Own:\n    rate = 1\n")
    (tmp_path / "same.py").write_bytes(b"\xef\xbb\xbf# mine\r\nclass Own:\r\n    rate = 1  # !")
    (tmp_path / "other.py").write_bytes(b"class Own:\n    rate = 2\n")
    experiment = Experiment.model_validate({"task": {"name": "task.py:Own"}})
    run = RunTask.of("run", task_headers("run", experiment, tmp_path))
    check_same_task("task.py:Own", run, f"{tmp_path}/same.py:Own")
    with pytest.raises(OtherTask):
        check_same_task("task.py:Own", run, f"{tmp_path}/other.py:Own")
