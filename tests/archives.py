"""Unpacks what earlier releases have left."""

from __future__ import annotations

import subprocess
from pathlib import Path


def untar(archive: Path, folder: Path) -> None:
    """With ``tar``, because ``tarfile`` has no filters before Python 3.11.4, as on Debian 12."""
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "--no-same-owner", "-xf", archive, "-C", folder], check=True)
