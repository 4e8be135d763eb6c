"""Waits long enough for several sites."""

from functools import partial

from tests.integration.processes import PATIENCE_S, wait_until

#: Several sites start one after the other.
until = partial(wait_until, patience_s=2 * PATIENCE_S)
