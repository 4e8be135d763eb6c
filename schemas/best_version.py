"""How a run's best version reaches its sites.

The best version is known only after the last one was measured. So the leader then publishes the
last version once more, with the best one beside it. Sites of 0.4.0 ignore both headers.
"""

#: A header of the last version: it will come again, with ``BEST_VERSION``.
BEST_FOLLOWS = "best_follows"
#: A header with the number of the best version.
BEST_VERSION = "best_version"
#: The beginning of the names of its tensors. There are none if the last version is the best.
BEST_TENSORS = "best_version/"
