"""The versions of the formats in which Fluffle stores and sends data.

If you change a format so that earlier releases cannot read it, increase the format's number. With
each new number, add a row to docs/releasing.md, and add files of the previous release to
``tests/stored``. Experiment files, sites' folders and audit logs have no format number. Instead,
their keys are checked by name, and no key ever gets a new meaning. ``fluffle.schemas.earlier``
reads the experiments in earlier ledgers.
"""

#: The format of messages, weights files and kept updates. The field ``schema`` of each message and
#: file contains this number.
MESSAGES = 1
#: The format of ``ledger.sqlite``. This number is the number of migrations that were applied, and
#: the ledger stores it as ``PRAGMA user_version``.
LEDGER = 5
#: The format of a simulation's checkpoint. New state needs no new number
#: (``fluffle.base.checkpoint_fields``).
#: State that gets another meaning gets another stored name. Since 2, the archive may refer to the
#: files beside it, instead of having their contents.
CHECKPOINT = 2
