"""Keeps the library ``datasets`` off the network."""

from pathlib import Path

import pytest


def without_hub(monkeypatch: pytest.MonkeyPatch, cache: Path) -> None:
    """The library reads its environment variables only when it is imported. Without this call, it
    counts a download on the hub even for a folder.
    """
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", cache)
