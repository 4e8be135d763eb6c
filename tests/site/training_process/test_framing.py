"""Any bytes from a child give a checked value or a DecodeError."""

import io
import json
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluffle.schemas import DecodeError
from fluffle.schemas.codec import pack
from fluffle.schemas.tensors import DTYPES, spec
from fluffle.site.training_process import protocol
from fluffle.site.training_process.framing import MAX_FIELDS_BYTES, frame_of, read_frame

KINDS = [request.reply_type() for request in protocol.REQUESTS]
KINDS += [protocol.Failure, protocol.ProgressSnapshot, protocol.LogLine]
TENSORS = {f"trainable/{name}": np.eye(2, 3).astype(dtype).T for name, dtype in DTYPES.items()}
STATE = {"own/count": np.array(3), "own/none": np.zeros((0, 2))}
TRAINED = protocol.Trained(
    metrics={"loss": np.inf, "auc": 0.1 + 0.2}, examples=3, tensors=TENSORS, extra={}, state=STATE
)
FRAME = b"".join(frame_of(TRAINED))
VALUES = st.recursive(
    st.sampled_from([None, True, {"\0array": "array/0"}, {"\0array": []}, "\ud800", 10**400])
    | st.integers()
    | st.floats()
    | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=2), inner),
    max_leaves=3,
)


def read(frame):
    stream = io.BytesIO(frame)

    def fill(buffer):
        if stream.readinto(buffer) < len(buffer):
            raise EOFError

    return read_frame(fill, KINDS)


def framed(kind, text):
    arrays = {"array/0": np.ones(2), "fields/json": np.frombuffer(text.encode(), np.uint8)}
    body = pack({"type": kind.__name__}, arrays)
    return len(body).to_bytes(8) + body + b"\n"


def test_numbers_and_arrays_arrive_exactly():
    found = read(FRAME)
    assert found.metrics == TRAINED.metrics
    assert spec(found.tensors | found.state) == spec(TENSORS | STATE)
    assert all(np.array_equal(found.tensors[name], array) for name, array in TENSORS.items())


@given(st.lists(st.tuples(st.integers(0, len(FRAME) - 1), st.integers(0, 255)), max_size=4))
def test_changed_bytes(changes):
    frame = bytearray(FRAME)
    for place, byte in changes:
        frame[place] = byte
    with suppress(DecodeError, EOFError):
        assert isinstance(read(frame), protocol.Trained)


@pytest.mark.slow
@given(st.sampled_from(KINDS), st.data())
def test_any_fields(kind, data):
    fields = {name: data.draw(VALUES) for name in kind.model_fields}
    with suppress(DecodeError):
        assert isinstance(read(framed(kind, json.dumps(fields))), kind)


@pytest.mark.parametrize(("letter", "times"), [("[", 10**6), (" ", MAX_FIELDS_BYTES)])
def test_deep_and_long_fields_are_refused(letter, times):
    with pytest.raises(DecodeError, match="fields"):
        read(framed(protocol.Done, letter * times + "{}"))


@pytest.mark.parametrize("name", ["../policy.toml", "model/../../x", "/x", "model/..", "a\n"])
def test_a_saved_file_stays_in_its_folder(name):
    fields = {"name": "model.npz", "sizes": {name: 1}, "columns": None, "classes": None}
    with pytest.raises(DecodeError, match="pattern"):
        read(framed(protocol.Saved, json.dumps(fields)))
