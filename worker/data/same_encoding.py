"""The context in which a site's service reads."""

from functools import partial

from fluffle.worker.data.context import reading

at_site = partial(reading, at_site=True)
