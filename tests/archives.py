"""Unpacks what earlier releases have left."""

import tarfile
from pathlib import Path


def untar(archive: Path, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with tarfile.open(archive) as files:
        files.extractall(folder, filter="data")
