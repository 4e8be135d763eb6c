"""Stand-ins for what the images of rented machines have, or lack."""

import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from tests.hosts.machines import own

_VERSION = f"python{sys.version_info[0]}.{sys.version_info[1]}"
#: A client of NFS turns flock into a lock of the whole file, which needs the matching open mode.
_NFS_LOCKS = r"""
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/file.h>
int flock(int file, int how) {
    struct flock lock = {.l_type = how & LOCK_UN ? F_UNLCK : how & LOCK_SH ? F_RDLCK : F_WRLCK};
    return fcntl(file, how & LOCK_NB ? F_OFD_SETLK : F_OFD_SETLKW, &lock);
}
"""


def python_with_our_packages(prefix: Path) -> Path:
    """Make an environment with the packages of this one, as in Vast.ai's /venv/main or AutoDL's
    ~/miniconda3. Returns the folder of its packages.
    """
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", prefix], check=True)
    packages = prefix / "lib" / _VERSION / "site-packages"
    for one in Path(sysconfig.get_path("purelib")).iterdir():
        if "fluffle" not in one.name and one.suffix != ".pth":
            (packages / one.name).symlink_to(one)
    own(prefix, packages)
    return packages


def python_without_pip(prefix: Path) -> Path:
    """Make a Python like that of a new Ubuntu server. Returns the folder of its program."""
    library = prefix / "lib" / _VERSION
    library.mkdir(parents=True)
    for one in Path(sysconfig.get_path("stdlib")).iterdir():
        if one.name not in ("ensurepip", "site-packages"):
            (library / one.name).symlink_to(one)
    (prefix / "bin").mkdir()
    shutil.copy(Path(sys.executable).resolve(), prefix / "bin" / "python3")
    return prefix / "bin"


def with_locks_of_nfs(folder: Path) -> dict[str, str]:
    """Returns the variables of a login whose locks are those of a home on NFS."""
    library = folder / "nfs.so"
    command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", library]
    subprocess.run(command, input=_NFS_LOCKS, text=True, check=True)
    return {"LD_PRELOAD": str(library)}
