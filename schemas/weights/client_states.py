"""How the state of a pooled client travels between the run and its workers.

The state belongs to the run, and a worker's folder is only a cache::

    worker, after a training ── the update, with the state as one more tensor ──> leader, ledger
    worker that lacks a state ── StateRequest ──> leader ── ClientState ──> this worker alone

The state and its update are one message, so the ledger records both or neither. A worker whose
folder is the run's own folder ``clients`` sends no states. It recognises this folder by a token
that each leader writes there, and names in the ``StateOffer`` of its models.

Sites get no turns, and never send a state.

A turn only names its state. If it carried the state, the broker would hold one for each open turn.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from fluffle.schemas.codec import Buffer, pack, unpack
from fluffle.schemas.tensors import Tensors
from fluffle.schemas.wire.headers import STATE_OFFER

#: The folder for states, in a run folder. Its files are ``RUN/CLIENT/NAME-AFTER.msgpack``.
STATES = "clients"
SUFFIX = ".msgpack"
#: The file with the leader's token, in this folder.
TOKEN_FILE = "token"
#: The tensor with the bytes of a state's file. The aggregator never looks into them.
STATE_TENSOR = "fluffle_state/packed"


class StateOffer(NamedTuple):
    """A leader's statement that it keeps the states of pooled clients."""

    #: The text of ``TOKEN_FILE`` in the run folder. Empty: no worker may rely on this folder.
    token: str
    #: The size of the largest state that the leader keeps, in bytes. 0: it wants none.
    largest: int

    def headers(self) -> dict[str, int | str]:
        """Returns the headers of a model from which ``of`` makes this object."""
        return {STATE_OFFER: f"{self.token}:{self.largest}"}

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> StateOffer | None:
        """Returns the offer in a model's headers; None if there is no valid one."""
        token, colon, largest = str(headers.get(STATE_OFFER, "")).partition(":")
        return cls(token, int(largest)) if colon and largest.isdecimal() else None


def pack_state(state: Tensors) -> Tensors:
    """Returns a state as it travels."""
    return pack_state_file(pack({}, state))


def pack_state_file(body: Buffer) -> Tensors:
    """Returns the bytes of a state's file as they travel."""
    return {STATE_TENSOR: np.frombuffer(body, np.uint8)}


def unpack_state(packed: Tensors) -> Tensors:
    """Returns the read-only arrays of a state that has travelled. Raises: DecodeError."""
    return unpack(packed[STATE_TENSOR].data.cast("B") if STATE_TENSOR in packed else b"")[1] or {}
