"""Chooses the journal of an SQLite file, by the file system on which it is.

With a write-ahead log, readers never delay the writer. But all processes must share memory, so a
reader on another machine can see wrong records or damage the file. A rollback journal needs only
file locks (https://sqlite.org/useovernet.html).
"""

from pathlib import Path

import psutil

#: File systems that several machines can use at the same time, as Linux and macOS name them.
_SHARED = frozenset(
    {
        *("nfs", "nfs4", "cifs", "smb3", "smbfs", "afpfs", "webdav", "afs"),
        *("lustre", "gpfs", "beegfs", "ceph", "panfs", "wekafs", "pvfs2", "ocfs2", "gfs2"),
        # A virtual machine shares these with its host. Docker Desktop's bind mounts are fakeowner.
        *("9p", "virtiofs", "vboxsf", "prl_fs", "fakeowner"),
    }
)
#: Most file systems in user space are remote, such as SSHFS, GlusterFS and mounted buckets.
_IN_USER_SPACE = ("fuse", "macfuse")
_LOCAL = ("fuseblk", "fuse.fuse-overlayfs", "fuse.gocryptfs", "fuse.encfs")


def journal_mode(folder: Path) -> str:
    """Returns the statement that makes an SQLite file in this folder safe."""
    return f"PRAGMA journal_mode = {'DELETE' if _is_on_network(folder) else 'WAL'}"


def _is_on_network(folder: Path) -> bool:
    try:
        # A later mount hides an earlier one at the same place.
        kinds = {Path(one.mountpoint): one.fstype for one in psutil.disk_partitions(all=True)}
    except OSError:  # some sandboxes do not list their mounts
        return False
    place = folder.resolve()
    kind = next((kinds[path] for path in (place, *place.parents) if path in kinds), "")
    return kind in _SHARED or (kind.startswith(_IN_USER_SPACE) and kind not in _LOCAL)
