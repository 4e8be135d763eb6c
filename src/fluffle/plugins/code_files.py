"""The files behind users' classes: the named files, and the local modules that they import.

Imports are found in the text of the files, so no code is executed, and an aggregator finds the same
files as a worker. A module that is imported only with ``importlib`` is not found.
"""

import ast
import hashlib
import inspect
import os
import re
import site
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, lru_cache
from importlib.machinery import PathFinder
from pathlib import Path

from fluffle.base.errors import UserError
from fluffle.base.syntax import safe_parsing
from fluffle.plugins import user_code

#: The bytes of files, by their paths in the experiment's folder, such as ``layers/attention.py``.
CodeFiles = dict[str, bytes]
#: If a function has made a class from a user's objects, this attribute has ``comments_on`` them.
GIVEN = "_given_as_text"


def files_of(names: Iterable[str], folder: Path, own_first: bool = False) -> CodeFiles:
    """Returns the files of these classes. Files that this machine does not have are left out.

    names: such as ``my_task.py:MyTask``. Names of built-in or installed plug-ins have no files.
    own_first: include local modules that have the name of an installed package.
    """
    files: CodeFiles = {}
    for name in filter(user_code.is_custom, names):
        try:
            defined_here = user_code.find_local_class(name, "class")
        except UserError:  # another process has defined the class
            continue
        if defined_here is None:
            path, _ = user_code.locate_class(name, folder)
            files |= _with_imports(path, folder.resolve(), user_code.bytes_of, own_first)
        else:
            files |= _files_of_class(defined_here)
    return dict(sorted(files.items()))


def files_of_modules(modules: Iterable[str]) -> CodeFiles:
    """Returns the files of those modules that are the user's, with all that they import."""
    installed = {*site.getsitepackages(), site.getusersitepackages()}
    roots = [Path(entry).absolute() for entry in sys.path if entry not in installed]
    files: CodeFiles = {}
    for module in modules:
        for root in () if is_installed(module) else roots:
            if paths := [*_files_of_module(module, root)]:
                for path in paths:
                    files |= _with_imports(path, root, Path.read_bytes)
                break
    return files


def hashes_of(files: Mapping[str, bytes]) -> dict[str, str]:
    """Returns the SHA-256 hash of each file."""
    return {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}


def code_sha256(files: Mapping[str, bytes]) -> str:
    """Returns one hash for all files: the hash of what ``sha256sum`` prints for them, sorted by
    name. Nothing but the names and the bytes affects it.
    """
    lines = [f"{digest}  {name}\n" for name, digest in sorted(hashes_of(files).items())]
    return hashlib.sha256("".join(lines).encode("utf-8", "surrogateescape")).hexdigest()


@contextmanager
def imported_from(folder: Path, files: Iterable[str]) -> Iterator[None]:
    """Inside this context, ``import`` finds these files in this folder, even if the process has
    already imported other files with the same names.
    """
    tops = {Path(name).parts[0].removesuffix(".py") for name in files}

    def take_modules() -> dict[str, object]:
        names = [name for name in [*sys.modules] if name.partition(".")[0] in tops]
        return {name: sys.modules.pop(name) for name in names}

    tops = {name for name in tops if not is_installed(name)}
    modules = take_modules()
    wrote_no_bytecode = sys.dont_write_bytecode
    sys.path.insert(0, str(folder))
    sys.dont_write_bytecode = True
    try:
        yield
    finally:
        sys.dont_write_bytecode = wrote_no_bytecode
        sys.path.remove(str(folder))
        take_modules()
        sys.modules.update(modules)  # type: ignore[arg-type]


def comments_on(texts: Iterable[str], kinds: Iterable[type]) -> str:
    """Returns these texts, and the source of the user's classes among ``kinds``, as comments.
    Addresses are left out, because they differ in each process.
    """
    own = {_source_of(kind) for kind in set(kinds) if not is_installed(kind.__module__)}
    text = re.sub(r" at 0x[0-9a-fA-F]+", "", "\n".join([*texts, *sorted(own)]))
    return "".join(f"# {line}\n" for line in text.splitlines())


def _files_of_class(kind: type) -> CodeFiles:
    """Returns the source text of a class that was passed as an object, and the modules that this
    text imports. If the class was imported from a user's module, the result also has that module's
    files.
    """
    files: CodeFiles = {}
    source = _source_of(kind)
    if text := source + vars(kind).get(GIVEN, ""):
        imports = _imports_in(textwrap.dedent(source).encode())
        files |= files_of_modules(name for name, level in imports if not level)
        files[f"{kind.__name__}.py"] = text.encode()
    module = sys.modules.get(kind.__module__)
    is_imported = kind.__module__ != "__main__" and getattr(module, kind.__name__, None) is kind
    if is_imported and not is_installed(kind.__module__):
        path = user_code.file_of(kind).resolve()
        files |= _with_imports(path, path.parent, Path.read_bytes)
    return files


def _source_of(kind: type) -> str:
    """Returns a class's source text. Python does not know this text for a class in a notebook, but
    it knows the text of the class's functions.
    """
    with suppress(OSError, TypeError), safe_parsing():
        return inspect.getsource(kind)
    texts = []
    for member in vars(kind).values():
        with suppress(OSError, TypeError):
            function = inspect.unwrap(getattr(member, "func", member))  # of a cached_property
            if inspect.isfunction(function) and not is_installed(function.__module__ or ""):
                texts.append(inspect.getsource(function))
    return "\n".join(texts)


def _with_imports(
    first: Path, folder: Path, read: Callable[[Path], bytes], own_first: bool = False
) -> CodeFiles:
    """Returns a file, and all local files that it imports, directly or through other files."""
    if not first.is_relative_to(folder):
        folder = first.parent
    files: CodeFiles = {}
    waiting = [first]
    while waiting:
        path = waiting.pop()
        name = path.relative_to(folder).as_posix()
        if name in files:
            continue
        with suppress(OSError):
            files[name] = read(path)
            imported = _imported(files[name], path, (first.parent, folder), own_first)
            waiting += [file for file in imported if file.is_relative_to(folder)]
    return files


def _imported(content: bytes, path: Path, roots: Sequence[Path], own_first: bool) -> Iterator[Path]:
    """Yields the local files that a file imports. roots: the folders on the module path."""
    is_hidden = is_reserved if own_first else is_installed
    for module, level in _imports_in(content):
        for root in path.parents[level - 1 : level] if level else roots:
            local = [*_files_of_module(module, root)]
            if local and (level or not is_hidden(module)):
                yield from local


@lru_cache(maxsize=256)  # each start of a run asks several times
def _imports_in(content: bytes) -> Sequence[tuple[str, int]]:
    """Returns the names that a file imports, each with its number of leading dots."""
    try:
        with safe_parsing():
            tree = ast.parse(content)
    except SyntaxError, ValueError:  # loading the file reports the error
        return []
    imports: list[tuple[str, int]] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imports += [(alias.name, 0) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [f"{node.module or ''}.{alias.name}".lstrip(".") for alias in node.names]
            imports += [(name, node.level) for name in names]
    return imports


def _files_of_module(module: str, root: Path) -> Iterator[Path]:
    """Yields the files that Python executes to import a module, such as ``layers.attention``."""
    for part in module.split("."):
        candidates = (root / part / "__init__.py", root / f"{part}.py")
        yield from filter(Path.is_file, candidates)
        root /= part


def is_reserved(module: str) -> bool:
    """Returns whether a module is part of Python or of Fluffle."""
    top = module.partition(".")[0]
    return top == "fluffle" or top in sys.stdlib_module_names


def is_installed(module: str) -> bool:
    """Returns whether a module is part of Python, of Fluffle or of an installed package. Python
    prefers such a module to a user's file with the same name.
    """
    top = module.partition(".")[0]
    if is_reserved(top):
        return True
    spec = PathFinder.find_spec(top, [*site.getsitepackages(), site.getusersitepackages()])
    if spec is not None and spec.origin is not None:
        return True
    return any(top in _installed_in(os.path.abspath(folder)) for folder in sys.path)


@cache
def _installed_in(folder: str) -> frozenset[str]:
    """Returns the packages that pip has put into a folder outside site-packages, as with --target
    or a cluster's modules. The same folder may have a user's files.
    """
    records = () if folder.endswith("-packages") else Path(folder).glob("*.dist-info/RECORD")
    lines = (line for file in records for line in file.read_text("utf-8", "replace").splitlines())
    return frozenset(re.split(r"[/.,]", line, maxsplit=1)[0] for line in lines)
