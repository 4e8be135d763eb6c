"""The JSON Schema of the messages that docs/protocol.md describes, made from their models."""

import json
from typing import Any

from pydantic.json_schema import GenerateJsonSchema, models_json_schema

from fluffle.schemas import SCHEMA_VERSION, ClientFailed, ClientUpdate, Event, GlobalModel
from fluffle.schemas.codec import MAX_RANK, MAX_TENSORS
from fluffle.schemas.derived_fields import completed
from fluffle.schemas.messages import Message, Rejection
from fluffle.schemas.tensors import DTYPES, NAME

RECEIVED: tuple[type[Message], ...] = (GlobalModel, Rejection)
SENT: tuple[type[Message], ...] = (ClientUpdate, ClientFailed, Event)
_PARTS = ("RunStamp", "SiteHealth")
#: The codec writes these keys in place of a model's field ``tensors``.
_SHAPE = {"type": "array", "items": {"type": "integer", "minimum": 0}, "maxItems": MAX_RANK}
_ENTRY = [{"type": "string", "pattern": f"^{NAME.pattern}$"}, {"enum": [*DTYPES]}, _SHAPE]
_TENSORS = {
    "tensors": {
        "type": "array",
        "maxItems": MAX_TENSORS,
        "items": {"type": "array", "prefixItems": _ENTRY, "minItems": 3, "maxItems": 3},
    },
    "data": {"description": "A bin of msgpack with the bytes of all tensors."},
    "pad": {"description": "A bin of msgpack without a meaning."},
}


class _Generator(GenerateJsonSchema):
    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:
        return {}  # arrays

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False


def text() -> str:
    """Returns the schema. A decoded message must fit one of its definitions."""
    kinds = [(kind, "validation") for kind in RECEIVED + SENT]
    found = models_json_schema(kinds, schema_generator=_Generator)[1]["$defs"]  # type: ignore[arg-type]
    definitions = {kind.type: _as_sent(kind, found) for kind in RECEIVED + SENT}
    schema = {
        "$schema": _Generator.schema_dialect,
        "title": "The messages between Fluffle's aggregator and a client (docs/protocol.md)",
        "anyOf": [{"$ref": f"#/$defs/{name}"} for name in definitions],
        "$defs": definitions | {name: _without_prose(found[name]) for name in _PARTS},
    }
    return json.dumps(schema, indent=1) + "\n"


def _as_sent(kind: type[Message], found: dict[str, Any]) -> dict[str, Any]:
    schema = _without_prose(found[kind.__name__])
    fields = {"schema": {"const": SCHEMA_VERSION}, "type": {"const": kind.type}}
    fields |= schema["properties"]
    required = ["type", *schema["required"]]
    if "tensors" in fields:
        fields |= _TENSORS
        required.append("data")
    if kind is GlobalModel:
        del fields["release"]
        sends = {"sends": found["Plan"]["properties"]["sends"]}
        fields["plan"] = {"type": "object", "properties": sends, "required": [*sends]}
    if kind in SENT:
        given = {"run": {}, "base_version": 0} | (
            {} if kind is ClientUpdate else {"type": kind.type}
        )
        derived = completed(given, "sender").keys() - given.keys()
        required = [name for name in required if name not in derived]
    return schema | {
        "properties": fields,
        "required": required,
        "additionalProperties": kind in RECEIVED,
    }


def _without_prose(schema: dict[str, Any]) -> dict[str, Any]:
    """The docstrings speak of Fluffle's code."""
    return {key: value for key, value in schema.items() if key not in ("title", "description")}
