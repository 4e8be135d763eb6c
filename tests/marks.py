"""Marks for single cases of a parametrised test."""

from __future__ import annotations

from typing import Any

import pytest


def deeper(*values: Any) -> Any:
    """A case that only ``make test-thorough`` runs, because another case checks the same promise."""
    return pytest.param(*values, marks=pytest.mark.thorough)
