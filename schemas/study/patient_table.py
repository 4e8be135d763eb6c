"""A site's column of the table of patients. ``site.measurements.patient_summary`` makes it."""

from typing import Literal

from pydantic import Field

from fluffle.schemas.wire.field_types import ExampleCount, Metric, Strict, Text

#: A number of rows. few: they are of at least one patient, but of fewer than ``min_count``.
#: hidden: they are of more, but a subtraction would give a count of few.
Cell = ExampleCount | Literal["few", "hidden"]

NEEDS_APPROVAL = "the site describes its patients only for an approved study with task.columns"


class ColumnSummary(Strict):
    """One declared column, over the rows that the study uses."""

    #: The rows of each category, or those with a number. Then the rows without a value.
    cells: list[Cell] = Field(default_factory=list)
    #: The mean, and the standard deviation with n - 1.
    moments: tuple[Metric, Metric] | None = None
    #: Why the cells or the moments are missing.
    why: Text = ""


class PatientSummary(Strict):
    """All of a site's patients in a study."""

    min_count: ExampleCount = Field(ge=1)
    patients: ExampleCount = Field(ge=1)
    rows: ExampleCount = Field(ge=1)
    #: Further rows, which lack a required value or have an implausible one.
    left_out: ExampleCount | Literal["few"]
    summaries: dict[Text, ColumnSummary]
