"""Statistics of a site's data, as the content of an answer (``requests``). Stored audit logs also
have them as letters of their own.
"""

from typing import Annotated, ClassVar

from pydantic import Field, FiniteFloat

from fluffle.schemas.metadata.table_encoding import MAX_CATEGORIES, Argument
from fluffle.schemas.study.letters import Letter
from fluffle.schemas.wire.field_types import MAX_METRIC, ExampleCount, Metric, Name, Strict, Text

#: With this many columns and classes, an answer still fits into a letter.
MAX_COLUMNS = 2000
MAX_CLASSES = 1000
MAX_NAME = 64

_Label = Annotated[str, Field(max_length=MAX_NAME)]


class EncodedColumn(Strict):
    """What a site tells about a column that a reader encodes. It has no value of the encoding,
    because these are exact.
    """

    #: The arguments for which the task has no value yet.
    to_learn: list[Argument] = Field(default_factory=list, max_length=4)
    #: The number of examples of each category. If the number is withheld, so is the name.
    categories: dict[_Label, ExampleCount] = Field(default_factory=dict, max_length=MAX_CATEGORIES)
    #: How many inputs the column has by the task's code alone.
    given_inputs: int = Field(ge=0, le=MAX_CATEGORIES + 1)


class ColumnStatistics(Strict):
    """One column of the inputs or of the targets. A withheld number is None."""

    name: _Label
    is_target: bool = False
    #: The number of examples that have a value.
    count: ExampleCount | None = None
    #: The number of examples without a value, including rows that were left out for this reason.
    missing: ExampleCount | None = None
    mean: Metric | None = None
    #: The standard deviation, as that of a population.
    deviation: Annotated[FiniteFloat, Field(ge=0, le=MAX_METRIC)] | None = None
    encoded: EncodedColumn | None = None


class Statistics(Letter):
    """A site's answer: what its training examples are like, or why it does not tell."""

    kind: ClassVar[str] = "statistics"

    request_id: Name
    refusal: Text = ""
    examples: ExampleCount = 0
    #: The number of examples of each class. A withheld number is None.
    classes: dict[_Label, ExampleCount | None] = Field(default_factory=dict, max_length=MAX_CLASSES)
    columns: list[ColumnStatistics] = Field(default_factory=list, max_length=MAX_COLUMNS)
