"""When a site trains a model, and when it waits."""

import pytest

from fluffle.schemas.decoded_headers import ModelHeaders
from fluffle.site.service.participation import turn_for
from fluffle.site.service.when_to_train import (
    NO_ATTEMPT,
    Attempt,
    SentUpdate,
    last_answered,
    needs_training,
)
from tests.site.published_models import RESTARTED, model_of

THIRD = Attempt(3, 0)
PENDING = SentUpdate(turn_for("south", model_of(3)), newest_version=3)
#: The model, further headers, what south has answered, its pending update, and whether it trains.
CASES = {
    "first model": (model_of(0), {}, NO_ATTEMPT, None, True),
    "no weights": (model_of(0, tensors={}), {}, NO_ATTEMPT, None, False),
    "same model": (model_of(3), {}, THIRD, None, False),
    "next version": (model_of(4), {}, THIRD, None, True),
    "older copy": (model_of(2), {}, THIRD, None, True),
    "update is missing": (model_of(3, attempt=1), {"answered": "10"}, THIRD, None, True),
    "update is held": (model_of(3, attempt=1), {"answered": "01"}, THIRD, None, False),
    "other model's marks": (model_of(4), {"answered": "01", "version": 5}, THIRD, None, True),
    "state will change": (model_of(4), {"max_staleness": 1}, THIRD, PENDING, False),
    "limit is no number": (model_of(4), {"max_staleness": "0"}, THIRD, PENDING, False),
    "update is too stale": (model_of(4), {"max_staleness": 0}, THIRD, PENDING, True),
    "state has changed": (model_of(4, site_states="," + "a" * 16), {}, THIRD, PENDING, True),
    "no states": (model_of(4, site_states=None), {}, THIRD, PENDING, True),
    "further attempt": (model_of(4, attempt=1), {}, THIRD, PENDING, True),
    "two versions later": (model_of(5), {}, THIRD, PENDING, True),
    "new leader": (model_of(4, run=RESTARTED), {}, THIRD, PENDING, True),
}


@pytest.mark.parametrize("case", CASES)
def test_whether_a_site_needs_to_train(case: str) -> None:
    model, headers, known, pending, trains = CASES[case]
    newest = ModelHeaders.of(model.headers() | headers)
    answered = last_answered("south", model, newest, known)
    assert needs_training(model, newest, answered, pending) == trains
