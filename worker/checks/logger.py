"""The logger of the warnings before a run. A sweep turns it off after its first run."""

import logging

log = logging.getLogger(__name__)
