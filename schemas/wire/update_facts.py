"""The facts of an update: all that it reports besides its tensors.

The message ``ClientUpdate``, the coordinator's ``UpdateRecord`` and the ledger take their fields
from here. To add a fact, add a field to ``OptionalFacts``, and set it where the update is made.
"""

import json
from typing import Any, Literal

from pydantic import ConfigDict, Field, ValidationError

from fluffle.schemas.table_base import NonNegative
from fluffle.schemas.wire.field_types import (
    Bytes,
    Count,
    ExampleCount,
    Metrics,
    Name,
    Seconds,
    Strict,
    Text,
)


class UpdateOrigin(Strict):
    """Which training an update or a failure comes from. ``update_id`` is the turn's id.

    A site has no turns. Its ``update_id`` is ``site_update_id``. Its ``turn`` is the number of
    the version's attempt, counted from 1.
    """

    update_id: Name
    client: Name
    turn: Count
    base_version: Count
    worker: Name


class Measurements(Strict):
    """What every update reports about its training. These fields are in the message's body, and
    columns of the ledger.
    """

    examples: ExampleCount
    metrics: Metrics = Field(default_factory=dict)
    #: How long the training took.
    train_s: Seconds = 0.0
    #: The time since the same slot finished its last turn, including the wait for the present turn.
    slot_s: Seconds = 0.0
    #: The bytes of global models that this worker has received since its last update.
    received_bytes: Bytes = 0


class OptionalFacts(Strict):
    """What an update may report. Each field has the default None.

    These facts travel in a header. The ledger stores them as JSON, and ``Run.updates`` has a column
    for each. No version may depend on them, because kept updates do not have them.
    """

    #: How many epochs a simulated straggler has trained, if fewer than the plan asks for.
    straggler_epochs: Count | None = None
    #: The run's time when the update was accepted. The aggregator sets it, and only for a strategy
    #: whose methods have the argument ``now``. So this fact is always there when it is needed.
    arrived_s: NonNegative | None = None
    #: The training began without the client's state. Only stored runs have "perhaps".
    lost_state: Literal["certainly", "perhaps"] | None = None
    #: What DP-SGD has protected: all rows of a group together, or each row.
    privacy_unit: Literal["group", "row"] | None = None
    #: A worker has drawn DP-SGD's noise from a secret seed. Sites always do, and do not say so.
    has_secret_noise: Literal[True] | None = None
    #: How long this slot has downloaded models since its last update, also beside a training. Small
    #: models arrive by themselves, and are not measured.
    download_s: NonNegative | None = None
    #: How long the upload of this slot's last update took, because no update can know its own.
    upload_s: NonNegative | None = None
    #: Grows with each change of a site's rows. None stands for the rows with which it began.
    data_edition: Count | None = None
    #: The version in the site's model file, after the site has judged ``base_version``.
    version_in_use: Count | None = None
    #: The inputs that a site has taken from its file's header, if the task names none.
    columns: Text | None = None

    def optional_facts(self) -> dict[str, Any]:
        """Returns the optional facts that have a value, by name."""
        values = self.__dict__
        return {name: values[name] for name in OPTIONAL if values[name] is not None}


class UpdateFacts(OptionalFacts, Measurements, UpdateOrigin):
    """All facts of an update."""


OPTIONAL = tuple(OptionalFacts.model_fields)


class _FromAnyRelease(OptionalFacts):
    model_config = ConfigDict(extra="ignore")


def to_json(facts: dict[str, Any]) -> str:
    """Returns optional facts as the text of a header or of a cell in the ledger."""
    return json.dumps(facts, separators=(",", ":"))


def from_json(text: object) -> dict[str, Any]:
    """Returns the optional facts in a text of ``to_json``. Facts of later releases are left out. An
    invalid text has no facts, because an update can count without them.
    """
    if not isinstance(text, str):
        return {}
    try:
        return _FromAnyRelease.model_validate_json(text).optional_facts()
    except ValidationError:
        return {}


#: The fields of ``SiteHealth`` that a site's policy treats like metrics with these names.
HEALTH_COUNTS = ("rows", "bad_rows", "unknown_categories")
#: Those that follow from results on held-out rows.
HEALTH_VERDICTS = ("version_in_use", "keeps_earlier_model")


class SiteHealth(Strict):
    """What a site of an endless run says in each heartbeat about its rows and its model. None means
    that it does not know a value, or may not tell it.
    """

    #: The examples on which the site trains.
    rows: Count | None = None
    #: When the site has last found other rows, or first read them, in seconds since 1970.
    changed_at: Count | None = None
    #: The rows that the site leaves out, because it cannot read one of their cells.
    bad_rows: Count | None = None
    #: The cells with a word that is none of their column's categories.
    unknown_categories: Count | None = None
    #: Whether the site keeps its earlier rows, because it cannot read the new ones at all.
    is_unreadable: bool | None = None
    #: The version in the site's folder ``current``, or whether that is still an earlier run's.
    version_in_use: Count | None = None
    keeps_earlier_model: bool | None = None
