"""Recognises a run that release 0.4.0 has begun.

Such a run keeps its tokens, its loss without the model's further terms, its adapters in the
experts, and its hash of the base. Its experiment file gets no defaults from the task.
"""

from datetime import datetime

from fluffle.worker.data.stored_readings import stored_inputs, time_started

#: What a run's description calls a language task's inputs, now and in release 0.4.0.
INPUTS = "tokens"
EARLIER_INPUTS = "text"


def is_earlier_run() -> bool:
    """Returns whether release 0.4.0 has begun the present run."""
    return bool(stored_inputs() == EARLIER_INPUTS)


def earlier_date() -> datetime | None:
    """Returns the local date that release 0.4.0 has given the present run's chat template."""
    started = time_started() if is_earlier_run() else None
    return datetime.fromisoformat(started).astimezone() if started else None
