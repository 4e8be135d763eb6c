"""Gets pip for a host that has none, such as a new Ubuntu server."""

import subprocess
import sys
import sysconfig
import tempfile
from contextlib import suppress
from pathlib import Path

#: The host ends if it hears nothing for a minute.
_DOWNLOAD_S = 40.0


def pip_wheel(python: str) -> bytes:
    """Returns a wheel of pip for this version of Python; nothing if there is none.

    It is downloaded if possible, because the centre's own pip may be too old for the host's Python.
    """
    library = Path(sysconfig.get_path("stdlib"))
    folder_of_system = sysconfig.get_config_var("WHEEL_PKG_DIR")
    folder = Path(folder_of_system) if folder_of_system else library / "ensurepip" / "_bundled"
    bundled = sorted(folder.glob("pip-*.whl"))[-1:]
    # An environment that uv has made has no pip, but a wheel of pip can run.
    for pip in [["-m", "pip"], *([str(wheel / "pip")] for wheel in bundled)]:
        with tempfile.TemporaryDirectory() as place, suppress(OSError, subprocess.SubprocessError):
            command = [sys.executable, *pip, "download", "--only-binary", ":all:", "--no-deps"]
            command += ["--no-input", "--python-version", python, "--dest", place, "pip"]
            subprocess.run(command, capture_output=True, timeout=_DOWNLOAD_S / 2)
            for wheel in Path(place).glob("pip-*.whl"):
                return wheel.read_bytes()
    return bundled[0].read_bytes() if bundled else b""
