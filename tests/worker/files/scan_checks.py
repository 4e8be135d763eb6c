"""Checks scans against the columns that a study declares."""

from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns
from fluffle.worker.files.study_data import match_study_data
from tests.scans import IMAGE, LAYOUTS, MASK, PATIENT

ONES = np.ones((6, 5, 4), np.uint8)
declared = TypeAdapter(Columns).validate_python


def fit(folder="data/a", paths=LAYOUTS["a"], columns=(PATIENT, IMAGE, MASK), **entries):
    layouts = {name: {"path": path} for name, path in zip(("image", "mask"), paths, strict=False)}
    return match_study_data(
        Path(folder), declared(columns), TableMapping(columns=layouts | entries)
    )
