"""Errors of messages, and the errors that all parts of Fluffle share."""

from fluffle.plugins.errors import MayPass as MayPass
from fluffle.plugins.errors import OneLine as OneLine
from fluffle.plugins.errors import UserError as UserError
from fluffle.plugins.errors import contained as contained
from fluffle.plugins.errors import describe as describe
from fluffle.plugins.errors import nearest as nearest
from fluffle.plugins.errors import needs as needs
from fluffle.plugins.errors import printable as printable


class DecodeError(ValueError):
    """The received bytes are not a valid message. The error's text is one line with the cause."""


class NewerSchema(DecodeError):
    """A message that a newer release of Fluffle sent, in a format that this release cannot read."""
