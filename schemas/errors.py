"""Errors of messages."""


class DecodeError(ValueError):
    """The received bytes are not a valid message. The error's text is one line with the cause."""


class NewerSchema(DecodeError):
    """A message that a newer release of Fluffle sent, in a format that this release cannot read."""
