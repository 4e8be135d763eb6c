"""The cells of a study's table that are files, and the rows that a data set gets."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.metadata.table_encoding import Encoding


@dataclass(frozen=True, eq=False)
class FileCells:
    """The files of some examples. Each array has one entry for each example."""

    #: Absolute paths, by column.
    paths: Mapping[str, NDArray[Any]]
    #: Sizes, spacings and the labels' shares, by their names in statistics.
    figures: Mapping[str, NDArray[np.float32]]
    #: The column that the model predicts, which need not have files.
    target: str

    def only(self, chosen: NDArray[np.bool_]) -> FileCells:
        """Returns the files of these examples."""
        paths = {name: own[chosen] for name, own in self.paths.items()}
        figures = {name: own[chosen] for name, own in self.figures.items()}
        return replace(self, paths=paths, figures=figures)

    def rows(
        self, x: NDArray[Any], y: NDArray[Any], encoding: Encoding | None
    ) -> list[dict[str, Any]]:
        """Returns each example's files, encoded inputs and target, by the name of the column."""
        cells = {self.target: y.tolist() if y.dtype.kind == "i" else y, **self.paths}
        start = 0
        for column in encoding.columns if encoding else ():
            end = start + len(column.inputs)
            cells[column.name] = x[:, start:end].copy()
            start = end
        return [dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True)]
