"""Marks for single cases of a parametrised test."""

from typing import Any

import pytest


def nightly_case(*values: Any) -> Any:
    """A case that CI leaves out: another case checks the same, or only a release needs it."""
    return pytest.param(*values, marks=pytest.mark.nightly)
