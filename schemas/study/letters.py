"""Letters: what the organiser and the sites tell each other outside a run.

A letter is JSON. It is only data: reading it never executes anything. Readers skip letters of kinds
that they do not know, so a release can add kinds.
"""

from collections.abc import Mapping
from typing import ClassVar, Protocol, Self

from pydantic import ValidationError

from fluffle.base.errors import UserError
from fluffle.base.sizes import MIB, human_bytes
from fluffle.schemas.codec import Buffer
from fluffle.schemas.wire.field_types import Strict

MAX_LETTER_BYTES = MIB


class Received(Protocol):
    """A message as it has arrived."""

    @property
    def type(self) -> str:
        """What the message claims to be."""

    @property
    def body(self) -> Buffer:
        """The message's bytes."""

    @property
    def headers(self) -> Mapping[str, int | str]:
        """The fields that travel outside the body."""


class Letter(Strict):
    """The base class of all letters."""

    #: The letter's type in the protocol and in RabbitMQ's UI.
    kind: ClassVar[str]

    def headers(self) -> dict[str, int | str]:
        """Returns the fields that travel outside the body."""
        return {}

    def _json(self) -> str:
        return self.model_dump_json()

    def _with_headers(self, headers: Mapping[str, int | str]) -> Self:
        return self

    def body(self) -> bytes:
        """Returns the letter's bytes. Raises: UserError if there are too many."""
        body = self._json().encode()
        if len(body) > MAX_LETTER_BYTES:
            raise UserError(
                f"the {self.kind} has {human_bytes(len(body))}, but at most "
                f"{human_bytes(MAX_LETTER_BYTES)} can be sent. Make it smaller."
            )
        return body

    @classmethod
    def of(cls, received: Received) -> Self | None:
        """Returns the letter in a message; None if it is not a valid letter of this class."""
        if received.type != cls.kind or len(received.body) > MAX_LETTER_BYTES:
            return None
        try:
            return cls.model_validate_json(bytes(received.body))._with_headers(received.headers)
        except ValidationError:
            return None
