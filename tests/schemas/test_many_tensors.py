"""A file of a run folder holds more tensors than a message: a strategy keeps several of each."""

import numpy as np
import pytest

from fluffle.schemas import UserError
from fluffle.schemas.codec import MAX_TENSORS, decode, pack, unpack
from fluffle.schemas.errors import DecodeError
from fluffle.worker.training.message_size import check_message_size


def test_a_file_holds_them_and_a_message_does_not():
    tensors = {f"trainable/{i}": np.zeros(1, np.float32) for i in range(MAX_TENSORS + 1)}
    body = pack({"schema": 1, "type": "client-update"}, tensors)
    assert len(unpack(body)[1]) == MAX_TENSORS + 1
    with pytest.raises(DecodeError, match="at most 20000"):
        decode(body)


def test_what_a_strategy_sends_along_counts_before_a_run():
    sent = {f"trainable/{i}": ("float32", (1,)) for i in range(MAX_TENSORS - 1)}
    check_message_size(sent)
    with pytest.raises(UserError, match="39,998 with the tensors that the strategy adds"):
        check_message_size(sent, copies=2)
