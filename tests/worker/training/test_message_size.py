"""A model that cannot travel is refused before anything is trained, whatever the broker."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.tensors import Spec
from fluffle.worker.training.message_size import check_message_size

#: 1.2 GB, and something small.
LARGE: Spec = {"trainable/0": ("float32", (1, 300_000_000)), "trainable/1": ("float32", (4,))}


def test_the_largest_weight_and_the_limit_are_named() -> None:
    with pytest.raises(UserError) as refused:
        check_message_size(LARGE, lambda: {"trainable/0": "embedding/embeddings"})
    said = str(refused.value)
    assert "\n" not in said
    assert "needs 1.2 GB, but the limit is 1 GB" in said
    assert "embedding/embeddings, needs 1.2 GB" in said


def test_what_a_strategy_sends_along_counts_and_what_fits_fits() -> None:
    half: Spec = {"trainable/0": ("float32", (150_000_000,))}
    check_message_size(half)
    with pytest.raises(UserError, match=r"needs 1\.2 GB with the tensors that the strategy adds"):
        check_message_size(half, copies=2)
    with pytest.raises(UserError, match="20,001 tensors to send"):
        check_message_size({f"trainable/{i}": ("float32", ()) for i in range(20_001)})


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_run_says_so_before_it_begins_and_so_does_a_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a limit of 10 kB, and a model of 40 kB
    from fluffle.worker.engines.dry_run import check
    from fluffle.worker.engines.registry import make_trainer
    from fluffle.worker.tasks import registry

    monkeypatch.setattr("fluffle.worker.training.message_size.MAX_HEAD_BYTES", 100)
    monkeypatch.setattr("fluffle.worker.training.message_size.MAX_BODY_BYTES", 10_000)
    (tmp_path / "large.py").write_text(
        """
import keras, numpy as np
from fluffle import Examples, Task

class Large(Task):
    def model(self):
        return keras.Sequential([
            keras.Input((8,)), keras.layers.Dense(1000, name="wide"), keras.layers.Dense(2)])
    def dataset(self):
        raise AssertionError("nothing is read")
    test = dataset
"""
    )
    registry.set_local_task(f"{tmp_path / 'large.py'}:Large", None)
    tables: dict[str, Any] = {"task": {"name": "large.py:Large", "clients": 2}}
    try:
        experiment = Experiment.model_validate(tables)
        for begin in (check, lambda e: make_trainer(Plan.of(e, "delta"))):
            with pytest.raises(UserError, match="wide/kernel, needs 32 kB"):
                begin(experiment)
        # And what does not travel does not count
        frozen = Experiment.model_validate({**tables, "weights": {"freeze": ["wide/*"]}})
        sent = make_trainer(Plan.of(frozen, "delta")).initial()
        assert sum(np.asarray(a).nbytes for a in sent.values()) < 9_000
    finally:
        registry.set_local_task(None, None)
