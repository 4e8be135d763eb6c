"""What a site of an endless run says in each heartbeat about its rows and its model."""

from fluffle.schemas.wire.field_types import Count, Strict

#: The fields that a site's policy treats like metrics with these names.
COUNTS = ("rows", "bad_rows", "unknown_categories")
#: The fields that follow from results on held-out rows.
VERDICTS = ("version_in_use", "keeps_earlier_model")


class SiteHealth(Strict):
    """None means that the site does not know a value, or may not tell it."""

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
