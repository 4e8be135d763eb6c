"""Turns the readers' arguments about words and empty cells into a rule for each column."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import ValidationError

from fluffle.base.errors import closest_name, printable
from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import (
    MAX_CATEGORIES,
    Argument,
    ColumnEncoding,
    Encoding,
)
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.feature_encoding import Rule
from fluffle.worker.data.spellings import category_indices
from fluffle.worker.files.reading_summary import format_names
from fluffle.worker.files.table_formats import cell_parsing
from fluffle.worker.files.table_formats.sheet import column_key

Categories = Sequence[str] | Mapping[str, Sequence[Any]]
Fill = float | str | Mapping[str, float | str]
Missing = Sequence[Any] | Mapping[str, Sequence[Any]]
Marks = bool | Sequence[str]
Standardize = bool | Sequence[str] | Mapping[str, Sequence[float]]
Like = ClientData | Encoding | str | Path

_MEAN = "mean"
#: The value of a column that an argument names without a value.
_LEARN: Any = object()
_LARGEST = float(np.finfo(np.float32).max)


@dataclass(frozen=True, kw_only=True)
class EncodingRequest:
    """The arguments of ``read_csv`` that say how features become inputs."""

    categories: Categories = ()
    fill: Fill | None = None
    missing: Missing = ()
    mark_missing: Marks = False
    standardize: Standardize = False
    like: Like | None = None

    @cached_property
    def given(self) -> Encoding | None:
        """The encoding that ``like`` names."""
        return None if self.like is None else encoding_in(self.like)

    def features(self, listed: Sequence[str] | None) -> Sequence[str] | None:
        """Returns the features that the user has chosen, if any."""
        if self.given is None:
            return listed
        if listed is not None or self._has_arguments:
            raise UserError(
                "like= already says how to read the features. Omit features=, categories=, fill=, "
                "missing=, mark_missing= and standardize=."
            )
        return self.given.features

    @property
    def classes(self) -> tuple[str, ...]:
        """The classes that ``like`` has."""
        return () if self.given is None else self.given.classes

    def names(self, column: str) -> bool:
        """Returns whether an argument names this column."""
        return any(column_key(column) in named for named in self._named.values())

    def rules(self, features: Sequence[str], source: str) -> tuple[Rule, ...]:
        """Returns the rule of each feature."""
        if self.given is not None:
            return tuple(map(Rule, self.given.columns))
        known = {*map(column_key, features)}
        for argument, named in self._named.items():
            if others := [name for key, (name, _) in named.items() if key not in known]:
                near = closest_name(others[0], features)
                meant = f". Did you mean {near!r}?" if near else "."
                raise UserError(
                    f"{source}: {argument}= names {others[0]!r}, which is not a feature{meant} "
                    f"The features: {format_names(features, 20)}"
                )
        rules = tuple(map(self._rule, features))
        if self.mark_missing is True and not any(rule.takes_gaps for rule in rules):
            raise UserError("mark_missing= marks the cells that are filled. Add fill='mean'.")
        if all(rule.column.categories is not None for rule in rules):
            if self.standardize is True:
                raise UserError("all features are categories. Omit standardize=.")
            if self._fill_of_all is not None:
                raise UserError(
                    f"fill={self.fill!r} is for numbers, but all features are categories. Omit it, "
                    f"or name a category: fill={{{features[0]!r}: 'unknown'}}."
                )
        return rules

    @property
    def _has_arguments(self) -> bool:
        for_all = self._missing_of_all or self.mark_missing is True or self.standardize is True
        return bool(for_all or self.fill is not None or any(self._named.values()))

    @cached_property
    def _named(self) -> dict[str, dict[str, tuple[str, Any]]]:
        """For each argument, the columns that it names by ``column_key``, with name and value."""
        if isinstance(self.mark_missing, Mapping):
            raise UserError("mark_missing= must be True, or a list of columns")
        arguments = {
            "categories": self.categories,
            "fill": self.fill if isinstance(self.fill, Mapping) else (),
            "missing": self.missing if isinstance(self.missing, Mapping) else (),
            "mark_missing": () if isinstance(self.mark_missing, bool) else self.mark_missing,
            "standardize": () if isinstance(self.standardize, bool) else self.standardize,
        }
        return {argument: _by_column(argument, value) for argument, value in arguments.items()}

    @property
    def _fill_of_all(self) -> Any:
        return None if isinstance(self.fill, Mapping) else self.fill

    @property
    def _missing_of_all(self) -> list[Any]:
        return [] if isinstance(self.missing, Mapping) else _as_list(self.missing)

    def _rule(self, name: str) -> Rule:
        key = column_key(name)
        own = {argument: named[key][1] for argument, named in self._named.items() if key in named}
        missing = _as_list(own.get("missing", self._missing_of_all))
        values: dict[str, Any] = {"missing": tuple(str(cell).strip() for cell in missing)}
        if "categories" in own:
            values |= _of_categories(name, own)
        else:
            values["fill"] = _number_to_fill(name, own.get("fill", self._fill_of_all))
            scale = own.get("standardize", _LEARN if self.standardize is True else None)
            values["standardize"] = _scale(name, scale)
        takes_gaps = "categories" in own or values["fill"] is not None
        if "mark_missing" in own and not takes_gaps:
            raise UserError(
                f"mark_missing= marks the cells of {name!r} that are filled. Add "
                f"fill={{{name!r}: 'mean'}}."
            )
        if "mark_missing" in own:
            values["mark_missing"] = True
        elif self.mark_missing is True and takes_gaps:
            values["mark_missing"] = _LEARN
        arguments: tuple[Argument, ...] = ("categories", "fill", "mark_missing", "standardize")
        to_learn = tuple(argument for argument in arguments if values.get(argument) is _LEARN)
        given = {argument: value for argument, value in values.items() if value is not _LEARN}
        if "categories" in to_learn:
            given["categories"] = (given["fill"],) if given["fill"] else ()
        return Rule(ColumnEncoding(name=name, **given), to_learn)


def _by_column(argument: str, value: Any) -> dict[str, tuple[str, Any]]:
    if isinstance(value, bool | Real):
        raise UserError(f"{argument}={value!r} must name columns, as in {argument}=['a', 'b']")
    pairs = value if isinstance(value, Mapping) else dict.fromkeys(_as_list(value), _LEARN)
    if without := [name for name, one in pairs.items() if one is None]:
        raise UserError(f"{argument}= has None for {without[0]!r}. Write a value, or remove it.")
    if inner := [name for name, one in pairs.items() if isinstance(one, Mapping)]:
        raise UserError(
            f"{argument}= has a dict for {inner[0]!r}, whose values have no effect. Write a list. "
            "To replace cells by numbers, map them with pandas, and use fl.read_frame."
        )
    return {column_key(str(name)): (str(name), one) for name, one in pairs.items()}


def _as_list(value: Any) -> list[Any]:
    if isinstance(value, Iterable) and not isinstance(value, str):
        return [*value]
    return [] if value is None else [value]


def _of_categories(name: str, own: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the categories of a column, and the one that fills its gaps."""
    if "standardize" in own:
        raise UserError(f"{name!r} has categories, not numbers. Remove it from standardize=.")
    fill = None if own.get("fill") is None else cell_parsing.category(str(own["fill"]))
    listed = own["categories"]
    if fill == "" or (fill == _MEAN and listed is _LEARN):
        raise UserError(
            f"{name!r} has categories, so fill= must name one, such as 'unknown'. Without it, an "
            "empty cell gets 0 in each category."
        )
    if listed is _LEARN:
        return {"categories": _LEARN, "fill": fill}
    if isinstance(listed, set | frozenset):
        raise UserError(f"categories= has a set for {name!r}, which has no order. Write a list.")
    categories = tuple(cell_parsing.category(str(word)) for word in _as_list(listed))
    are_distinct = len({*categories} - {""}) == len(categories)
    if isinstance(listed, str) or not are_distinct or not 0 < len(categories) <= MAX_CATEGORIES:
        raise UserError(
            f"categories= must have a list of 1 to {MAX_CATEGORIES:,} different words for {name!r}"
        )
    if fill is not None:
        (place,) = category_indices([fill], categories)
        if place is None:
            raise UserError(f"fill= has {fill!r} for {name!r}. Add this word to categories=.")
        fill = categories[place]
    return {"categories": categories, "fill": fill}


def _number_to_fill(name: str, fill: Any) -> Any:
    if fill is None:
        return None
    if isinstance(fill, str) and fill == _MEAN:
        return _LEARN
    if not _is_number(fill):
        raise UserError(
            f"fill= must be 'mean' or a number for {name!r}, not {printable(repr(fill), 40)}. "
            f"A word needs categories=[{name!r}] and fill={{{name!r}: WORD}}."
        )
    return float(fill)


def _scale(name: str, scale: Any) -> Any:
    if scale is None or scale is _LEARN:
        return scale
    pair = _as_list(scale)
    if len(pair) != 2 or not all(map(_is_number, pair)) or pair[1] <= 0:
        raise UserError(
            f"standardize= must have a mean and a deviation above 0 for {name!r}, such as "
            f"(60, 10), not {printable(repr(scale), 40)}"
        )
    return float(pair[0]), float(pair[1])


def _is_number(value: Any) -> bool:
    is_real = isinstance(value, Real) and not isinstance(value, bool)
    return is_real and abs(float(value)) <= _LARGEST


def encoding_in(like: object) -> Encoding:
    """Returns the encoding that ``like=`` names."""
    if isinstance(like, Encoding):
        return like
    if isinstance(like, ClientData) and like.columns:
        encoding = like.encoding or Encoding.plain(like.columns).with_classes(like.classes)
        return encoding.with_format(like.format)
    if not isinstance(like, str | Path):
        raise UserError(
            "like= must be a table that a reader has returned, its encoding, or a file such as "
            "model.encoding.json"
        )
    try:
        return Encoding.model_validate_json(Path(like).read_bytes())
    except OSError as error:
        raise UserError(f"like= names {like}, which cannot be read: {error.strerror}") from None
    except ValidationError as error:
        first = error.errors()[0]
        said = printable(" ".join([*map(str, first["loc"]), first["msg"]]), 200)
        raise UserError(f"{like} is not an encoding such as model.encoding.json: {said}") from None
