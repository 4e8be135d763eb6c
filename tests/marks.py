"""Marks for single cases of a parametrised test."""

from __future__ import annotations

from typing import Any

import pytest


def deeper(*values: Any) -> Any:
    """A case that ``make test`` leaves out, because another case checks the same promise."""
    return pytest.param(*values, marks=pytest.mark.thorough)
