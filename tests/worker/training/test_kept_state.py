"""What a user's algorithm keeps of a client is there in the client's next turn."""

from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest

import fluffle as fl
from fluffle.plugins import user_code
from fluffle.schemas import Experiment, Plan
from fluffle.worker.training.interface import Job

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


class Counting(fl.Algorithm):
    """Counts each client's turns."""

    seen: ClassVar[list[float]] = []

    def before(self, turn: Any) -> Any:
        self.seen.append(float((turn.state or {}).get("own/turns", 0)))
        return {}

    def after(self, turn: Any, local: Any) -> fl.After:
        return fl.After(keep={"own/turns": np.array(self.seen[-1] + 1)})


def test_an_algorithm_that_keeps_something_needs_no_key(tmp_path: Path) -> None:
    Counting.seen.clear()
    given: dict[str, Any] = {"clock": "virtual", "slots": 1, "progress": False, "epochs": 1}
    experiment = {"task": {"name": "digits-lr"}, "evaluation": {"every_updates": 0}}
    fl.run(experiment, out=tmp_path, algorithm=Counting, clients=1, quorum=1, versions=3, **given)
    assert Counting.seen[:3] == [0, 1, 2]


def test_where_the_aggregator_did_not_know_the_algorithm_the_key_is_named() -> None:
    from fluffle.worker.engines.registry import make_trainer

    tables = {
        "task": {"name": "digits-lr"},
        "training": {"algorithm": user_code.register_local_class(Counting)},
    }
    trainer = make_trainer(Plan.of(Experiment.model_validate(tables), "delta"))
    with pytest.raises(fl.UserError, match=r"with training\.keep_state = true"):
        trainer.train(trainer.initial(), Job("0", 1))
