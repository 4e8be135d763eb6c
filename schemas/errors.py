"""Errors of messages."""


class DecodeError(ValueError):
    """The received bytes are not a valid message. The error's text is one line with the cause."""
