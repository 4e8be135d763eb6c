"""Schemas of messages and of the experiment file, and the codec. No I/O."""

from fluffle.base.errors import MayPass, UserError
from fluffle.schemas.codec import SCHEMA_VERSION, decode, encode, encoded_size
from fluffle.schemas.errors import DecodeError
from fluffle.schemas.experiment import Experiment
from fluffle.schemas.messages import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    Evaluation,
    Event,
    GlobalModel,
    Masks,
    Message,
    RunStamp,
    UnmaskRequest,
)
from fluffle.schemas.plan import Plan
from fluffle.schemas.tensors import Tensors, group, tensors_sha256

__all__ = [
    "SCHEMA_VERSION",
    "Assignment",
    "ClientFailed",
    "ClientUpdate",
    "DecodeError",
    "Evaluation",
    "Event",
    "Experiment",
    "GlobalModel",
    "Masks",
    "MayPass",
    "Message",
    "Plan",
    "RunStamp",
    "Tensors",
    "UnmaskRequest",
    "UserError",
    "decode",
    "encode",
    "encoded_size",
    "group",
    "tensors_sha256",
]
