"""However an encoder spells an update, it is the same update."""

import struct

import msgpack
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, DecodeError, RunStamp, decode, encode

RUN = {"run_id": "r", "run_started": 1_800_000_000_000, "epoch": 1}
LEAST = {
    **{"run": RUN, "base_version": 3, "sends": "delta", "examples": 20},
    **{"tensors": [["trainable/w", "float32", [1]]], "data": bytes(4)},
}
#: The first bytes of msgpack's numbers, with their formats in ``struct``.
NUMBERS = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))


def spellings(number):
    """Returns all ways in which msgpack can say exactly this number."""
    found = [bytes([int(number)])] if number in range(128) else []
    for first, form in NUMBERS.items():
        try:
            packed = struct.pack(f">{form}", number if form in "fd" else int(number))
        except struct.error:
            continue
        if struct.unpack(f">{form}", packed) == (number,):
            found.append(bytes([first]) + packed)
    return found


def header(choose, size, short, wider):
    """short: the first bytes that hold the size themselves. wider: first byte -> bytes of size."""
    fitting = [bytes([at]) + size.to_bytes(n) for at, n in wider.items() if size < 256**n]
    return choose.choice(fitting + ([bytes([short[size]])] if size < len(short) else []))


def spelled(choose, value):
    """An encoder that takes any width for each value, and any order for each map."""
    texts = range(0xA0, 0xC0), {0xD9: 1, 0xDA: 2, 0xDB: 4}
    match value:
        case None:
            return b"\xc0"
        case int() | float():
            return choose.choice(spellings(value))
        case str():
            return header(choose, len(value.encode()), *texts) + value.encode()
        case bytes():
            kinds = choose.choice([texts, ((), {0xC4: 1, 0xC5: 2, 0xC6: 4})])
            return header(choose, len(value), *kinds) + value
        case list():
            start = header(choose, len(value), range(0x90, 0xA0), {0xDC: 2, 0xDD: 4})
            return start + b"".join(spelled(choose, one) for one in value)
    pairs = choose.sample(list(value.items()), len(value))
    start = header(choose, len(value), range(0x80, 0x90), {0xDE: 2, 0xDF: 4})
    return start + b"".join(spelled(choose, one) for pair in pairs for one in pair)


def an_update(choose):
    """Returns an update, and the fields in which a client might send it."""
    tensors = {}
    for number in range(choose.randint(1, 3)):
        dtype = choose.choice(["float32", "float64", "float16", "uint8"])
        shape = choose.choice([(), (0,), (3,), (2, 5), (70,), (70_001,)])
        tensors[f"trainable/{number}"] = (
            (np.arange(np.prod(shape)) % 9).astype(dtype).reshape(shape)
        )
    derived = {"update_id": "r:shop:v3.0", "client": "shop", "worker": "shop", "turn": 1}
    told = {
        **{"base_version": 3, "sends": "delta", "examples": choose.choice([1, 300, 2**33])},
        **{"metrics": {"loss": choose.choice([0.1, 0.5, 2.0, -3.0])}, "train_s": 4.0},
    }
    update = ClientUpdate(run=RunStamp(**RUN), tensors=tensors, **derived, **told)
    data, boundary = b"", choose.choice([1, 8])
    for array in tensors.values():
        data += bytes(-len(data) % boundary) + array.tobytes()
    table = [[name, array.dtype.name, list(array.shape)] for name, array in tensors.items()]
    for name, value in {"schema": 1, "type": "client-update", **derived}.items():
        told |= choose.choice([{name: value}, {name: None}, {}])
    return update, {**told, "run": RUN, "tensors": table, "data": data}


@given(st.randoms(use_true_random=True))
@settings(deadline=None)
def test_each_spelling_gives_the_same_update_without_a_copy(choose):
    update, told = an_update(choose)
    body = spelled(choose, told)
    assert msgpack.unpackb(body, raw=True)[b"data"] == told["data"], "msgpack finds it valid"
    got = decode(choose.choice([body, memoryview(body)]), "shop")
    assert encode(got) == encode(update)
    whole = np.frombuffer(body, np.uint8)
    assert all(np.shares_memory(one, whole) for one in got.tensors.values() if one.size)
    # What the ledger keeps needs no sender.
    assert encode(decode(Envelope(body, user_id="shop").body_with_client())) == encode(update)


@given(st.randoms(use_true_random=True))
@settings(deadline=None)
def test_a_damaged_spelling_gives_a_message_or_one_line(choose):
    body = bytearray(spelled(choose, LEAST))
    with pytest.raises(DecodeError):
        decode(bytes(body[: choose.randrange(len(body))]), "shop")
    body[choose.randrange(len(body))] = choose.randrange(256)
    try:
        outcome = decode(bytes(body), "shop")
    except DecodeError as error:
        outcome = error
    assert isinstance(outcome, ClientUpdate) or str(outcome).isprintable()


def test_first_weights_need_only_the_run():
    told = {**LEAST, "sends": "initial", "base_version": None}
    got = decode(msgpack.packb(told), "shop")
    assert (got.update_id, got.client, got.turn, got.worker) == ("r:0:0", "0", 0, "shop")


@pytest.mark.parametrize("name", ["run", "base_version", "sends", "examples", "data", "client"])
def test_the_error_names_the_field_that_is_missing(name):
    told = {key: value for key, value in {**LEAST, "client": "shop"}.items() if key != name}
    with pytest.raises(DecodeError, match=rf"^{name}: Field required|'{name}'"):
        decode(msgpack.packb(told))
