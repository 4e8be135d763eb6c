"""What a worker sends of a client's state, and what it keeps in its folder."""

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Assignment, Experiment, GlobalModel, Plan, RunStamp, UserError
from fluffle.schemas.weights.client_states import (
    STATE_TENSOR,
    TOKEN_FILE,
    StateOffer,
    unpack_state,
)
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.state_transfer import StateTransfer
from fluffle.worker.services.turn import TrainClient

RUN = RunStamp(run_id="run", run_started=1, epoch=1)
KEPT = {"own/count": np.arange(1000.0)}
OFFER = StateOffer("secret", 10**6)
NOISE = {"update": [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 0.1}]}
SECURE = {
    "admission": {"norm_factor": 0, "max_examples": 1000},
    "secure_aggregation": {"min_clients": 3},
    "aggregation": {"strategy": "fedbuff", "quorum": 3},
}


def sent(folder, offer=OFFER, **tables):
    """Saves a state as a slot does after a training. Returns what would go with the update."""
    experiment = Experiment.model_validate({"training": {"optimizer_state": "keep"}, **tables})
    plan = Plan.of(experiment, "delta", helper_key="0" * 64)
    model = GlobalModel(run=RUN, version=0, plan=plan, tensors={"trainable/0": np.zeros(1)})
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    assert leader.lead(0.0)
    leader.publish_model(Envelope.of(model, offer.headers() if offer else {}))
    turn = Assignment(run=RUN, assignment_id="run:1:0", client="0", turn=1, version=0, after="")
    transfer = StateTransfer(broker.worker("w", 1), ClientStates(folder, 0), "w")
    return transfer.save(TrainClient(turn, model), KEPT, update_bytes=8)


def test_a_state_arrives_as_it_was_and_stays_in_the_cache(tmp_path):
    arrived = unpack_state(sent(tmp_path))
    np.testing.assert_array_equal(arrived["own/count"], KEPT["own/count"])
    assert ClientStates(tmp_path).newest("run", "0").keys() == KEPT.keys()


@pytest.mark.parametrize("tables", [NOISE, SECURE], ids=["noise", "secure"])
def test_no_aggregator_gets_a_state_that_would_show_what_a_client_hides(tmp_path, tables):
    assert sent(tmp_path, OFFER, **tables) == {}


def test_an_aggregator_without_an_offer_gets_no_state(tmp_path):
    assert sent(tmp_path, offer=None) == {}


def test_only_the_present_leaders_token_marks_the_runs_folder(tmp_path):
    (tmp_path / TOKEN_FILE).write_text("secret")
    assert sent(tmp_path) == {}
    assert STATE_TENSOR in sent(tmp_path, StateOffer("newer", 10**6))
    (tmp_path / TOKEN_FILE).write_text("")
    assert STATE_TENSOR in sent(tmp_path, StateOffer("", 10**6))


def test_a_state_above_the_limit_stays_and_the_log_says_so(tmp_path, said):
    assert sent(tmp_path, StateOffer("secret", 8000)) == {}
    assert any("must have the same --state folder" in line for line in said)
    assert ClientStates(tmp_path).newest("run", "0").keys() == KEPT.keys()


def test_a_folder_that_cannot_be_written_matters_only_if_the_state_stays(tmp_path):
    (tmp_path / "file").touch()
    assert STATE_TENSOR in sent(tmp_path / "file")
    with pytest.raises(UserError, match="cannot keep the state of client 0"):
        sent(tmp_path / "file", offer=None)


@pytest.mark.parametrize("text", ["", "token", "token:", "token:-1", "token:1e9", 7])
def test_an_invalid_offer_is_none(text):
    assert StateOffer.of({"state_offer": text}) is None
