"""The types of the fields in messages, with their limits."""

import re
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, FiniteFloat

Count = Annotated[int, Field(ge=0, le=2**53)]
#: Limits far above any honest value. Sums of millions of such values still fit into 64 bits.
Bytes = Annotated[int, Field(ge=0, le=2**50)]
ExampleCount = Annotated[int, Field(ge=0, le=2**40)]
Seconds = Annotated[FiniteFloat, Field(ge=0, le=1e9)]
Slots = Annotated[int, Field(ge=0, le=100_000)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._:-]{0,199}$")]
Text = Annotated[str, Field(max_length=2000)]
#: The largest number of entries in a map of a message, such as its metrics.
MAX_METRICS = 64
#: A metric's name has only characters that are safe in terminals, table heads and drawings. The
#: name does not begin like a formula in a spreadsheet.
_METRIC_NAME = re.compile(r"\w[\w .,:;@%/()+*^~#-]{0,63}")


def _checked_name(name: str) -> str:
    # A function, because pydantic's patterns define letters differently from Python's.
    if not _METRIC_NAME.fullmatch(name):
        raise ValueError(
            "a metric's name may have at most 64 characters: letters, digits, blanks and "
            ".,:;@%/()+*^~#-"
        )
    return name


MetricName = Annotated[str, AfterValidator(_checked_name)]
#: The largest absolute value of a metric. Only a training that diverged has metrics above this
#: value.
MAX_METRIC = 1e30
Metric = Annotated[FiniteFloat, Field(ge=-MAX_METRIC, le=MAX_METRIC)]
Metrics = Annotated[dict[MetricName, Metric], Field(max_length=MAX_METRICS)]


class Strict(BaseModel):
    """An immutable value that converts no types and refuses unknown fields."""

    model_config = ConfigDict(
        frozen=True, strict=True, extra="forbid", arbitrary_types_allowed=True
    )


def is_site(client: str) -> bool:
    """Returns whether this is the name of a site. Pooled clients have numbers."""
    return not client.isdecimal()
