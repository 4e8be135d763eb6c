"""Groups the reasons why the aggregator rejects a message."""

from collections.abc import Mapping

#: The ledger stores such an update among the rejected ones, but every healthy run may have some. So
#: no summary counts it.
UNUSED = "unused"
#: Reasons that depend on the time when the message arrived. If the aggregator has rejected a
#: message for such a reason, the message stays rejected, even after a restart.
OF_THEIR_TIME = (UNUSED, "late", "too_stale", "superseded", "repeated", "in_buffer", "too_soon")

#: Reasons caused by the training itself, so the next training would fail in the same way.
OF_THE_TRAINING = (
    "wrong_kind",
    "wrong_shape",
    "other_columns",
    "changed_integers",
    "no_examples",
    "too_many_examples",
    "too_long",
    "not_finite",
)
#: Reasons that make it impossible to begin a run with these weights of version 0.
OF_THE_MODEL = ("wrong_kind", "no_model", "not_finite")
#: Advice for users about some of these reasons.
ADVICE: Mapping[str, str] = dict.fromkeys(
    ("too_long", "not_finite"), ": try a smaller training.learning_rate"
)
