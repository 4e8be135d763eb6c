"""Fixtures for chaos with real processes."""

from tests.integration.conftest import clouds, start

__all__ = ["clouds", "start"]
