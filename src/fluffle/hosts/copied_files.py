"""The folders that are copied to hosts: Fluffle, the project, and data sets."""

import glob
import hashlib
import io
import os
import re
import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache
from importlib.metadata import distribution
from pathlib import Path
from typing import IO

from fluffle.base.errors import UserError
from fluffle.base.packages import requirement_lines
from fluffle.hosts import secret_files
from fluffle.plugins.registry import FOLDER

#: The project's list of files that stay on the centre.
IGNORED = ".fluffleignore"
#: A folder with one of these is an environment, or a build of setuptools, whose old code a host's
#: pip could take for the newer one.
_NOT_OF_A_PROJECT = ("pyvenv.cfg", "conda-meta", "bdist.*")
_CACHES = ("__pycache__", "node_modules")
#: Hidden files and folders that only tools read.
_OF_TOOLS = re.compile(
    r"\.(git.*|venv|idea|vscode|DS_Store|ipynb_checkpoints|.*_cache|.*ignore|.*\.example)"
)
#: Such files are kept in memory, because users edit them during a run, and a host may join late.
_EDITED = (".py", ".toml", ".txt", ".md", ".ipynb", ".json", ".yaml", ".log", ".out")
_MAX_KEPT_BYTES = 64 * 2**20


@dataclass(frozen=True)
class File:
    """A file of a tree."""

    #: The path inside the tree.
    name: str
    sha256: str
    size: int
    source: Path | bytes
    #: The time of the path's last change before it was hashed.
    changed_ns: int = 0

    @property
    def is_unchanged(self) -> bool:
        """Whether the file still has the content that was hashed. Raises: OSError."""
        return isinstance(self.source, bytes) or self.source.stat().st_mtime_ns == self.changed_ns

    @property
    def is_program(self) -> bool:
        """Whether the file may be executed."""
        return isinstance(self.source, Path) and os.access(self.source, os.X_OK)

    def open(self) -> IO[bytes]:
        """Returns the file for reading. Raises: OSError."""
        return io.BytesIO(self.source) if isinstance(self.source, bytes) else self.source.open("rb")


@dataclass(frozen=True)
class Tree:
    """Files that a host keeps in one folder."""

    #: The folder's name on the host. It is the same in the next run, so that only changes travel.
    name: str
    #: What the log calls these files.
    title: str
    files: tuple[File, ...]
    #: The workers' environment variables that name a path in this tree.
    variables: Mapping[str, str] = field(default_factory=dict)
    #: The files and folders that stay on the centre, because they hold secrets.
    secrets: tuple[Path, ...] = ()


@cache
def fluffle_tree() -> Tree:
    """Returns the Fluffle that runs here, which may be installed from a wheel or a clone."""
    package = Path(__file__).parents[1]
    paths, secrets = _without_secrets(package)
    files = _read({f"fluffle/{name}": path for name, path in paths.items()})
    installed = distribution("fluffle")
    # Without its requirements, pip finds no fault with this copy.
    facts = {
        "METADATA": f"Metadata-Version: 2.1\nName: fluffle\nVersion: {installed.version}\n",
        "entry_points.txt": installed.read_text("entry_points.txt") or "",
    }
    folder = f"fluffle-{installed.version}.dist-info"
    made = [_of_bytes(f"{folder}/{name}", text.encode()) for name, text in facts.items()]
    return Tree("fluffle", "Fluffle", (*files, *made), {"PYTHONPATH": ""}, secrets)


def project_tree(folder: Path, without: Collection[Path] = ()) -> Tree:
    """Returns a project's files, without hidden files, runs, environments, secrets, and those
    that ``IGNORED`` lists.

    without: further files and folders that stay here. Raises: UserError.
    """
    folder = folder.resolve()
    if Path(os.path.expanduser("~")).resolve().is_relative_to(folder):
        raise UserError(
            f"--hosts would copy all of {folder}, because the task's file is there. Move the "
            "project into a folder of its own."
        )
    if (folder / "site.toml").exists() and secret_files.is_secret_folder(folder):
        raise UserError(
            f"--hosts would copy the site's folder {folder}, because the task's file is there. "
            "Move the project into a folder of its own."
        )
    left_out = {path.resolve() for path in (folder / "runs", *without)}
    patterns = _ignored_in(folder)

    def stays(path: Path) -> bool:
        is_ignored = any(_matches(one, path, folder) for one in patterns)
        return is_ignored or Path(os.path.realpath(path)) in left_out

    paths, secrets = _without_secrets(folder, stays)
    name = _name("project", f"{socket.gethostname()}:{folder}")
    return Tree(name, f"the project {folder}", _read(paths), {FOLDER: ""}, secrets)


def hidden_in(folder: Path) -> list[str]:
    """Returns the names at the top of a project that stay here, although a task may read them."""
    return sorted(one.name for one in folder.glob(".*") if not _OF_TOOLS.fullmatch(one.name))


def data_sets_tree(folders: Collection[Path]) -> Tree:
    """Returns these folders of the cache of data sets."""
    paths: dict[str, Path] = {}
    secrets: tuple[Path, ...] = ()
    for folder in sorted(folders):
        copied, staying = _without_secrets(folder)
        paths |= {f"{folder.name}/{name}": path for name, path in copied.items()}
        secrets += staying
    names = ", ".join(sorted(folder.name for folder in folders))
    title = f"the data set {names}"
    return Tree(_name("data", names), title, _read(paths), {"FLUFFLE_DATA": ""}, secrets)


def ca_certificate_tree(file: Path) -> Tree:
    """Returns the certificate with which workers check a broker."""
    files = _read({"ca.pem": file})
    return Tree("authority", f"the certificate {file}", files, {"FLUFFLE_TLS_CA": "ca.pem"})


def name_in(tree: Tree, folder: Path, place: Path) -> str | None:
    """Returns the path that a file or folder has in the tree of this folder, also if a link leads
    to it. None: it is not copied.
    """
    place = place.resolve()
    files = {Path(file.name) for file in tree.files}
    names = {parent for file in files for parent in file.parents} if place.is_dir() else files
    return next((str(name) for name in sorted(names) if (folder / name).resolve() == place), None)


def _name(kind: str, identity: str) -> str:
    return f"{kind}-{hashlib.sha256(os.fsencode(identity)).hexdigest()[:12]}"


def _ignored_in(folder: Path) -> list[str]:
    file = folder / IGNORED
    try:
        patterns = requirement_lines(file.read_bytes()) if file.exists() else []
    except OSError as error:
        raise _unreadable(file, error) from None
    for pattern in patterns:
        if pattern.startswith("!") or "\\" in pattern or "**" in pattern:
            raise UserError(
                f"{file}: {pattern!r} has !, \\ or **, which this file does not know. Write a name "
                "or a path with * and /, such as *.pt or data/raw/."
            )
    return [re.sub(r"^\./", "/", pattern) for pattern in patterns]


def _matches(pattern: str, path: Path, folder: Path) -> bool:
    """As in Git, a pattern without an inner slash means a name in any folder, and one that ends
    with a slash means only folders.
    """
    names = path.relative_to(folder).parts if "/" in pattern.rstrip("/") else [path.name]
    wanted = pattern.strip("/").split("/")
    fits = len(names) == len(wanted) and all(map(fnmatchcase, names, wanted, strict=True))
    return fits and (path.is_dir() or not pattern.endswith("/"))


def _without_secrets(
    folder: Path, stays: Callable[[Path], bool] = lambda _: False
) -> tuple[dict[str, Path], tuple[Path, ...]]:
    """Returns the paths of the files that travel by their names, and the secrets that do not."""
    secrets = []

    def stays_or_is_secret(path: Path) -> bool:
        if stays(path):
            return True
        if secret_files.is_secret(path, folder):
            secrets.append(path)
            return True
        return False

    try:
        paths = dict(_walk(folder, stays_or_is_secret))
        passwords = {word for path in secrets for word in secret_files.passwords_in(path)}
        for name, path in list(paths.items()):
            if secret_files.quotes(path, passwords):
                secrets.append(paths.pop(name))
    except OSError as error:
        raise _unreadable(error.filename or folder, error) from None
    return paths, _by_folder(secrets, paths.values(), folder)


def _by_folder(secrets: Iterable[Path], copied: Iterable[Path], top: Path) -> tuple[Path, ...]:
    """Returns the secrets, but in their place the folder if none of its files travels."""
    needed = {top, *top.parents, *(folder for path in copied for folder in path.parents)}
    widest = (next(p for p in (*reversed(one.parents), one) if p not in needed) for one in secrets)
    return tuple(sorted(set(widest)))


def _walk(
    folder: Path, stays: Callable[[Path], bool], above: tuple[Path, ...] = ()
) -> Iterator[tuple[str, Path]]:
    """Yields the name and path of each file. Follows links, unless they lead back up."""
    above = (*above, folder.resolve())
    try:
        paths = sorted(folder.iterdir())
    except OSError as error:
        raise _unreadable(folder, error) from None
    for path in paths:
        real = Path(os.path.realpath(path))
        if path.name.startswith(".") or path.name in _CACHES or stays(path):
            continue
        if os.path.isfile(path):
            yield path.name, path
        elif os.path.isdir(path) and not any(one.is_relative_to(real) for one in above):
            if any(_has(path, sign) for sign in _NOT_OF_A_PROJECT):
                continue
            for name, file in _walk(path, stays, above):
                yield f"{path.name}/{name}", file


def _has(folder: Path, pattern: str) -> bool:
    return any(glob.iglob(pattern, root_dir=folder))


def _read(paths: Mapping[str, Path]) -> tuple[File, ...]:
    files = []
    room = _MAX_KEPT_BYTES
    # The code comes first, so that the room is enough for it.
    for name, path in sorted(paths.items(), key=lambda item: item[1].suffix != ".py"):
        try:
            status = path.stat()
            size = status.st_size
            if path.suffix in _EDITED and size <= room:
                room -= size
                files.append(_of_bytes(name, path.read_bytes()))
                continue
            with path.open("rb") as file:
                sha256 = hashlib.file_digest(file, "sha256").hexdigest()
            files.append(File(name, sha256, size, path, status.st_mtime_ns))
        except OSError as error:
            raise _unreadable(path, error) from None
    return tuple(files)


def _of_bytes(name: str, content: bytes) -> File:
    return File(name, hashlib.sha256(content).hexdigest(), len(content), content)


def _unreadable(path: Path, error: OSError) -> UserError:
    return UserError(
        f"--hosts cannot copy {path} ({error.strerror}). Make it readable, or list it in {IGNORED}."
    )
