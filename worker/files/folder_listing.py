"""Chooses the files of a folder that a reader reads, and names those that it leaves out."""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import cache
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import NamedTuple

from fluffle.schemas import UserError
from fluffle.worker.data.client_data import natural_sort_key
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.data.spellings import PART
from fluffle.worker.files.reading_summary import MAX_UNUSED, format_names

#: Folders that operating systems create beside the user's own folders.
_OF_SYSTEMS = ("__MACOSX", "@eaDir", "$RECYCLE.BIN")
_PACKED = (".gz", ".bz2", ".xz", ".zst", ".zip")
#: A name whose last part is a word, such as ``case7_mask``.
_WITH_WORD = re.compile(r"(.*[^-_. ])([-_. ]+[^\W\d_]+)")


class Patterns(NamedTuple):
    """The argument ``files=``: patterns of the names to read, and of the names to leave out."""

    included: tuple[str, ...]
    excluded: tuple[str, ...]

    @classmethod
    def of(cls, files: str | Sequence[str] | None) -> Patterns:
        """Returns the patterns in ``files=``. A pattern that begins with ! excludes."""
        patterns = [files] if isinstance(files, str) else [*map(str, files or ())]
        return cls(
            tuple(pattern for pattern in patterns if not pattern.startswith("!")),
            tuple(pattern[1:] for pattern in patterns if pattern.startswith("!")),
        )

    def excludes(self, file: Path) -> bool:
        return any(matches(file, pattern) for pattern in self.excluded)

    def includes(self, file: Path) -> bool:
        return any(matches(file, pattern) for pattern in self.included)


class ChosenFiles(NamedTuple):
    """The files of a folder that are read, in natural order: site-2 before site-10."""

    files: list[Path]
    #: The names of the other files.
    left_out: list[str]
    #: Warnings about files that are left out, although the reader could read them.
    doubts: list[str]


def choose_files(
    folder: Path, paths: Sequence[Path], formats: Sequence[Sequence[str]], patterns: Patterns
) -> ChosenFiles:
    """Chooses the files to read among the paths in a folder. Raises: UserError if there are none.

    formats: groups of endings. Without patterns, only the first group that occurs is read, because
    a workbook or an archive beside CSV files is usually a description, a summary or a backup.
    """
    endings = [ending for group in formats for ending in group]
    candidates = [
        path
        for path in paths
        if not (path.is_dir() or path.name.startswith("~$") or patterns.excludes(path))
    ]
    readable = [file for file in candidates if _ending(file) in endings]
    chosen: set[Path] = set()
    for pattern in patterns.included:
        matching = [file for file in candidates if matches(file, pattern)]
        if not matching:
            names = format_names([file.name for file in candidates]) or "none"
            raise UserError(f"{folder} has no file for files={pattern!r}. Its files: {names}")
        known = [file for file in matching if _ending(file) in endings]
        chosen.update(_one_for_each_name(known, endings) or matching)
        if reads_by_patient():
            chosen.update({*matching} - {*known})
    if not patterns.included:
        chosen.update(_one_for_each_name(_of_first_format(readable, formats), endings))
    if not chosen:
        plain = ", ".join(ending for ending in endings if not ending.endswith(_PACKED))
        raise UserError(
            f"{folder} has no file that ends with {plain}. To read other files, write for example "
            'files="*.txt".'
        )
    by_stem = {stem_of(file): file for file in chosen}
    left_out = []
    for name in unused_files(folder, chosen):
        path = folder / name
        twin = by_stem.get(stem_of(path)) if _ending(path) in endings else None
        if twin and twin.parent == path.parent:
            left_out.append(f"{name} ({twin.name} is read instead)")
        else:
            left_out.append(name)
    passed = [file.name for file in readable if stem_of(file) not in by_stem]
    doubts = [] if patterns.included else other_format_warnings(passed)
    return ChosenFiles(_sorted(chosen), left_out, doubts)


def unused_files(folder: Path, used: Iterable[str | Path]) -> list[str]:
    """Returns the paths within a folder of all visible files, at any depth, that are not used.

    Every reader of a folder reports these, so none has to remember what it has passed over. The
    endings take turns, so that the first few names show each kind of file.

    used: files, and folders that have a report of their own.
    """
    top = os.path.abspath(folder)
    by_ending = defaultdict(list)
    for name in islice(_unused_in(top, {*map(os.path.abspath, used)}), MAX_UNUSED):
        by_ending[_ending(Path(name))].append(name.removeprefix(top).lstrip("/"))
    return [*filter(None, chain(*zip_longest(*by_ending.values())))]


def _unused_in(top: str, used: set[str]) -> Iterator[str]:
    """A folder that cannot be listed counts as one file. So does a link to a folder of which
    nothing is used, because it may lead anywhere, also in a circle.
    """
    entered = {str(up) for one in {*map(os.path.dirname, used)} for up in Path(one, "_").parents}
    folders = [top]
    for folder in folders:
        try:
            entries = [one for one in os.scandir(folder) if one.path not in used]
        except OSError:
            yield f"{folder}/"
            continue
        for one in sorted(filter(_is_visible, entries), key=lambda one: natural_sort_key(one.name)):
            if one.path in entered or one.is_dir(follow_symlinks=False):
                folders.append(one.path)
            else:
                yield one.path


def companion_warnings(files: Iterable[Path], remedy: str) -> Iterator[str]:
    """Yields a warning if a fifth of the examples have the name of another one with the same word
    added, or with another ending, as masks and copies do.

    remedy: its {} becomes the end of these names, such as ``_mask.png``.
    """
    stems = {file: str(file.parent / stem_of(file)) for file in files}
    firsts = {stem: file for file, stem in reversed(stems.items())}
    pairs = defaultdict(list)
    for file, stem in stems.items():
        parts = _WITH_WORD.fullmatch(stem)
        base, word = parts.groups() if parts and parts[1] in firsts else (stem, "")
        if firsts[base] != file:
            pairs[word + _ending(file)].append(f"{file.name} beside {firsts[base].name}")
    for end, found in pairs.items():
        if len(found) >= max(2, len(stems) / 5):
            yield (
                f"{len(found):,} files such as {found[0]} are read as examples of their own. If "
                f"they are masks or copies, {remedy.format(end)}"
            )


def other_format_warnings(names: Sequence[str]) -> list[str]:
    """Returns the warning about files that are left out because of their format, if any."""
    if not names:
        return []
    return [
        (
            f"files of another format are not read: {format_names(names, 4)}. To read them, add "
            'files="*"'
        )
    ]


def _of_first_format(files: Sequence[Path], formats: Sequence[Sequence[str]]) -> list[Path]:
    for endings in formats:
        if of_format := [file for file in files if _ending(file) in endings]:
            return of_format
    return []


def _one_for_each_name(files: Sequence[Path], endings: Sequence[str]) -> list[Path]:
    """Of files such as north.csv and north.xlsx, returns the one whose ending comes first."""
    best: dict[Path, Path] = {}
    for file in sorted(files, key=lambda file: endings.index(_ending(file))):
        best.setdefault(file.parent / stem_of(file), file)
    return [*best.values()]


def matches(file: Path, pattern: str) -> bool:
    """Returns whether a file's name fits a pattern such as ``*.csv``, in any letter case."""
    # A name such as "ward [2].csv" would not match itself as a pattern.
    return file.name == pattern or fnmatchcase(file.name.lower(), pattern.lower())


def compressed_endings(endings: Sequence[str]) -> tuple[str, ...]:
    """Returns the endings of such files after packing, such as ``.csv.gz``."""
    return tuple(ending + packing for ending in endings for packing in _PACKED)


def stem_of(file: Path) -> str:
    """Returns ``site-1`` for site-1.csv.gz."""
    return Path(file.stem).stem if file.suffix.lower() in _PACKED else file.stem


def _ending(file: Path) -> str:
    return file.name.removeprefix(stem_of(file)).lower()


def parts_of_data_set(paths: Sequence[Path]) -> list[Path]:
    """Returns files or folders such as ``visits_train.csv`` and ``visits_test.csv``, which are
    parts of one data set and not clients. Returns [] if there are none.
    """
    by_whole: dict[str, list[Path]] = {}
    for path in paths:
        whole = re.sub(r"[\W_]", "", PART.sub("", path.name.split(".")[0])).casefold()
        by_whole.setdefault(whole, []).append(path)
    return next(filter(_are_parts, by_whole.values()), [])


def check_clients(paths: Sequence[Path], remedy: Callable[[Path], str]) -> None:
    """Raises: UserError if these files or folders are parts of a data set, and not clients.

    remedy: a function that gets the training part, and returns the end of the message.
    """
    if parts := parts_of_data_set(paths):
        training = next(path for path in parts if "train" in path.name.lower())
        raise UserError(
            f"{training.parent} has {' and '.join(path.name for path in parts)}. These are parts "
            f"of a data set, not clients. {remedy(training)}"
        )


def split_folder_hint(training: Path) -> str:
    """Returns the remedy for a folder with training files and test files."""
    return (
        f'Read each part separately, beginning with files="*train*" for {training.name}. If they '
        'are clients, write files="*".'
    )


def _are_parts(paths: Sequence[Path]) -> bool:
    """Returns whether one path has training examples, and the others have other parts."""
    names = [path.name.lower() for path in paths]
    one_trains = sum("train" in name for name in names) == 1
    return len(names) > 1 and one_trains and all(map(PART.search, names))


def folders_in(folder: Path) -> list[Path]:
    """Returns the subfolders in natural order. Raises: UserError if there are none."""
    if folder.is_file():
        raise UserError(f"{folder} is a file, not a folder. If it is an archive, unpack it.")
    if not folder.is_dir():
        raise UserError(f"there is no folder {folder}")
    subfolders = [path for path in visible_entries(folder) if path.is_dir()]
    if not subfolders:
        raise UserError(f"there are no folders in {folder}")
    return subfolders


def visible_entries(folder: Path) -> list[Path]:
    """Returns the visible files and folders in a folder, in natural order."""
    return _sorted(filter(_is_visible, folder.iterdir())) if folder.is_dir() else []


def _is_visible(path: Path | os.DirEntry[str]) -> bool:
    """Returns whether a file or folder is neither hidden nor made by the operating system."""
    return not path.name.startswith(".") and path.name not in _OF_SYSTEMS


def _sorted(paths: Iterable[Path]) -> list[Path]:
    key_of = cache(natural_sort_key)  # the paths share their folders
    return sorted(paths, key=lambda path: [*map(key_of, path.parts)])
