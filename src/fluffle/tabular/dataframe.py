"""Converts rows to a DataFrame of pandas, which is an optional library."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fluffle.base.errors import requires_extra
from fluffle.tabular.rows import Row, columns

if TYPE_CHECKING:
    import pandas as pd


def as_dataframe(rows: Sequence[Row], index: str | None = None) -> pd.DataFrame:
    """Returns these rows as a pandas DataFrame. Raises: UserError if pandas is not installed."""
    with requires_extra("pandas", "Tables need pandas"):
        import pandas as pd
    frame = pd.DataFrame(list(rows), columns=columns(rows))
    return frame if index is None or index not in frame else frame.set_index(index)
