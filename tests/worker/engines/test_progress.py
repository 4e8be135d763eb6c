"""Another thread sees the steps of TensorFlow's loops, and where the user's code hangs."""

from pathlib import Path

import pytest

from tests.worker.engines.hangs import check_hang

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


@pytest.mark.parametrize(
    ("kind", "measures"), [("compiled", False), ("compiled", True), ("streamed", False)]
)
def test_a_hang_in_the_users_code_is_seen_with_its_step_and_its_line(
    tmp_path: Path, said: list[str], kind: str, measures: bool
) -> None:
    check_hang(tmp_path, said, kind, measures)
