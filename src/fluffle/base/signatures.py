"""Reads the parameters of a user's function."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """As ``inspect.signature``, but an annotation may have a name that only a type checker sees."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
