"""Finds the files of patterns such as ``imagesTr/{patient}_0000.nii.gz``, and joins them."""

import glob
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path, PurePath
from typing import NamedTuple

from fluffle.schemas import UserError
from fluffle.worker.data.spellings import spelling_key
from fluffle.worker.files.scans.scan_statistics import CONVERT, is_dicom
from fluffle.worker.files.unreadable import Unreadable

MAX_ROWS = 1_000_000
#: Matching a name takes a time that grows with this power of its length.
_MAX_GAPS_IN_NAME = 4
_GAP = re.compile(r"(\{[^{}/]+\}|\*)")
_SCAN_ENDING = re.compile(
    r"\.(nii|nrrd|mh[ad]|mgz|img|dcm|png|jpe?g|bmp|tiff?)(\.gz)?\*?$", re.IGNORECASE
)


class ScanRow(NamedTuple):
    """One example, as far as it is known."""

    #: The text of each placeholder.
    keys: Mapping[str, str]
    #: By column, relative to the data.
    files: Mapping[str, str]
    #: Its place among the rows of the site's table.
    in_table: int | None = None


class PathPattern:
    """The pattern of one column. A placeholder or a ``*`` stands for a part of one name."""

    def __init__(self, column: str, pattern: str) -> None:
        """Raises: UserError if the pattern leaves the data, or is malformed."""
        self.column = column
        self.pattern = pattern
        path = PurePath(pattern)
        if path.is_absolute() or ".." in path.parts:
            raise self._mistake("must stay inside the data. Write it relative to their folder")
        if "**" in pattern or re.search(r"[{}\0]", _GAP.sub("", pattern)):
            raise self._mistake("may have only {name} and *, which stand for a part of one name")
        if any(len(_GAP.findall(part)) > _MAX_GAPS_IN_NAME for part in path.parts):
            raise self._mistake(f"may have {_MAX_GAPS_IN_NAME} placeholders between two slashes")
        self._pieces = _GAP.split(path.as_posix())
        self.names = [*dict.fromkeys(gap[1:-1] for gap in self._pieces[1::2] if gap != "*")]
        if not self.names:
            raise self._mistake("needs a placeholder, such as {patient}")

    @property
    def fixed_length(self) -> int:
        """The number of characters that the pattern spells out."""
        return sum(map(len, self._pieces[::2]))

    @property
    def narrowness(self) -> tuple[int, int]:
        """A pattern that finds only some of another one's files has a higher value."""
        return self.fixed_length, -self._pieces[1::2].count("*")

    def files(self, folder: Path) -> set[str]:
        """Returns the paths in the folder that fit."""
        whole = re.compile("".join(self._expressions("")))
        pieces = ("*" if at % 2 else glob.escape(one) for at, one in enumerate(self._pieces))
        # glob leaves out hidden files, such as the copies ._NAME in archives from a Mac.
        paths = filter(whole.fullmatch, glob.iglob("".join(pieces), root_dir=folder))
        found = {*islice(paths, MAX_ROWS + 1)}
        _check_count(len(found))
        return found

    def near_misses(self, files: Iterable[str]) -> list[str]:
        """Returns the scans that would fit with another ending, or in another letter case."""
        stem = PathPattern(self.column, without_ending(self.pattern))
        loose = re.compile("".join(stem._expressions("")), re.IGNORECASE)
        scans = filter(_SCAN_ENDING.search, files)
        return [file for file in scans if loose.fullmatch(without_ending(file))]

    def rows(
        self, folder: Path, files: Iterable[str] | None = None, unclear: Unreadable | None = None
    ) -> list[ScanRow]:
        """Returns a row for each file, or only for these.

        unclear: gets the files that have the same placeholders, or can have several.
        """
        unclear = unclear or Unreadable("file")
        longest, shortest = (re.compile("".join(self._expressions(one))) for one in ("", "?"))
        found: dict[tuple[str, ...], ScanRow] = {}
        twice = set()
        for file in sorted(self.files(folder) if files is None else files):
            match = longest.fullmatch(file)
            assert match is not None
            if (second := shortest.fullmatch(file)) and second.groups() != match.groups():
                why = self._mistake(
                    f"divides {file} in two ways, {match.groups()} and {second.groups()}. Spell "
                    "out more parts of the name, or list the files in a table"
                )
                unclear.add(str(why))
                continue
            row = ScanRow(dict(zip(self.names, match.groups(), strict=True)), {self.column: file})
            if (other := found.setdefault(_key(row, self.names), row)) is not row:
                why = self._mistake(
                    f"finds both {other.files[self.column]} and {file} for one example. Make it "
                    "narrower, or add a placeholder such as {visit}. If the files are modalities, "
                    "the study needs a column for each modality instead"
                    + (f". {CONVERT}" if is_dicom(file) else "")
                )
                unclear.add(str(why))
                twice.add(_key(row, self.names))
        return [found[key] for key in sorted(found.keys() - twice)]

    def expected(self, row: ScanRow) -> str:
        """Returns where this row's file would be."""
        return _GAP.sub(lambda gap: row.keys.get(gap[0][1:-1], gap[0]), self.pattern)

    def _expressions(self, lazy: str) -> Iterator[str]:
        for at, piece in enumerate(self._pieces):
            if not at % 2:
                yield re.escape(piece)
            elif piece == "*":
                yield f"[^/]*{lazy}"
            else:
                group = f"n{self.names.index(piece[1:-1])}"
                yield f"(?P={group})" if piece in self._pieces[:at] else f"(?P<{group}>[^/]+{lazy})"

    def _mistake(self, text: str) -> UserError:
        return UserError(f"The mapping's path of {self.column}, {self.pattern}, {text}.")


def without_ending(path: str) -> str:
    """Returns ``images/p1`` for images/p1.nii.gz."""
    return _SCAN_ENDING.sub("", path)


def outer_join(
    left: Sequence[ScanRow],
    right: Sequence[ScanRow],
    by: Sequence[str],
    unclear: Unreadable | None = None,
) -> list[ScanRow]:
    """Joins the rows that agree in these placeholders, and keeps those without a partner.

    unclear: gets the rows whose pairs are not known, because both sides have several.
    """
    unclear = unclear or Unreadable("file")
    partners = defaultdict(list)
    for row in right:
        partners[_key(row, by)].append(row)
    taken = Counter(_key(row, by) for row in left)
    rows = []
    for row in left:
        others = partners.get(_key(row, by)) or [row]
        if others[1:] and taken[_key(row, by)] > 1:
            first, second = (file for one in others[:2] for file in one.files.values())
            unclear.add(
                f"{first} and {second} each fit several examples. Use the same placeholders in all "
                'paths, and map them to the table\'s columns, as in visit = { name = "Termin" }.'
            )
            continue
        for other in others:
            rows.append(
                ScanRow({**row.keys, **other.keys}, {**row.files, **other.files}, row.in_table)
            )
    rows += [row for row in right if _key(row, by) not in taken]
    _check_count(len(rows))
    return rows


def _key(row: ScanRow, names: Sequence[str]) -> tuple[str, ...]:
    """A spreadsheet turns the patient 007 into 7."""
    return tuple(spelling_key(row.keys.get(name, "")) for name in names)


def _check_count(count: int) -> None:
    if count > MAX_ROWS:
        raise UserError(f"The mapping's paths give more than {MAX_ROWS:,} examples.")
