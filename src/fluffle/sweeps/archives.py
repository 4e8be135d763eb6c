"""Moves run folders between a sweep and workers on other machines, as tar archives in memory."""

import io
import os
import shutil
import tarfile
from pathlib import Path, PurePosixPath

from fluffle.base.private_folders import PRIVATE
from fluffle.base.sizes import human_bytes
from fluffle.schemas import UserError

#: The largest run folder. While it travels, several copies of it are in memory.
MAX_BYTES = 2 * 10**9
#: An archive also has a header for each file.
MAX_ARCHIVE_BYTES = 2 * MAX_BYTES


def pack_folder(folder: Path) -> bytes | None:
    """Returns the archive of a run folder; None if it does not exist."""
    if not folder.exists():
        return None
    # A checkpoint has hard links, whose contents an archive stores once.
    files = [path.stat() for path in folder.rglob("*")]
    size = sum({file.st_ino: file.st_size for file in files}.values())
    if size > MAX_BYTES:
        raise UserError(
            f"The run's folder has {human_bytes(size)}, but a sweep moves at most "
            f"{human_bytes(MAX_BYTES)}. Turn aggregation.keep_updates off, or use --jobs, or start "
            "this run with fluffle run --cluster."
        )
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.add(folder, ".")
    return content.getvalue()


def unpack_folder(content: bytes, folder: Path) -> None:
    """Replace a run folder by the one in an archive. Readers never see half of a folder. Raises:
    OSError.
    """
    new = folder.with_name(f".{folder.name}.new")
    old = folder.with_name(f".{folder.name}.old")
    for left in (new, old):
        shutil.rmtree(left, ignore_errors=True)
    with tarfile.open(fileobj=io.BytesIO(content), mode="r:") as archive:
        for member in archive.getmembers():
            member.mode &= 0o755
            member.uid, member.gid, member.uname, member.gname = os.getuid(), os.getgid(), "", ""
        new.mkdir(PRIVATE, parents=True)  # the filter ignores the modes of folders
        archive.extractall(new)
    if folder.exists():
        folder.rename(old)
    new.rename(folder)
    shutil.rmtree(old, ignore_errors=True)


def check_is_plain(content: bytes) -> None:
    """Raises: TarError unless an archive has only plain files inside its folder. The owner of a
    host may have made it.
    """
    with tarfile.open(fileobj=io.BytesIO(content), mode="r:") as archive:
        for member in archive.getmembers():
            paths = [PurePosixPath(member.name), PurePosixPath(member.linkname)]
            leads_out = any(path.is_absolute() or ".." in path.parts for path in paths)
            is_plain = member.isreg() or member.isdir() or member.islnk()
            if leads_out or member.issparse() or not is_plain:
                raise tarfile.TarError(f"{member.name!r:.100} is no plain file of the folder")
