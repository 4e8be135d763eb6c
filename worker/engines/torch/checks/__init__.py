"""Tries a ``TorchTask`` before a run."""
