"""Random PyTorch programs equal a plain loop. ``make oracle-torch`` tries many more."""

import pytest

pytest.importorskip("torch")
pytest.importorskip("lightning")
pytest.importorskip("torchmetrics")

from tests.worker.oracle.plain_loop import compare
from tests.worker.oracle.programs import draw

pytestmark = pytest.mark.extras


@pytest.mark.parametrize("seed", [*range(100), 588, 664])
def test_a_program_equals_its_plain_loop_or_is_refused_by_its_cause(seed: int) -> None:
    compare(draw(seed))
