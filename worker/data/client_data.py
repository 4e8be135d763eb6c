"""``ClientData`` has the examples of several clients. Functions such as ``read_csv`` return it."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import Encoding, TableFormat
from fluffle.schemas.other_names import explains_arguments
from fluffle.worker.data.alignment import description_of, joined_description
from fluffle.worker.data.batched_sources import are_batches
from fluffle.worker.data.column_summaries import client_skew_warnings
from fluffle.worker.data.data_frames import (
    as_array,
    column_names,
    columns_at,
    differences,
    matching_places,
)
from fluffle.worker.data.date_parsing import as_times, time_warnings
from fluffle.worker.data.declared_classes import columns_of, select_columns
from fluffle.worker.data.described_arrays import described_pair, named_owners
from fluffle.worker.data.description import (
    Description,
    Division,
    Reading,
    checksum_of,
    with_description,
)
from fluffle.worker.data.feature_encoding import Encoded
from fluffle.worker.data.file_cells import FileCells
from fluffle.worker.data.folds import Fold, fold_of
from fluffle.worker.data.groups import (
    are_same,
    group_size_warnings,
    missing_group_warnings,
    qualify_groups,
    shared_group_warnings,
)
from fluffle.worker.data.growing_rows import growing_rows
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.data.pairing import warn_about_row_order
from fluffle.worker.data.reader_log import announce
from fluffle.worker.data.reading_context import check_may_learn, only_validates, reads_by_patient
from fluffle.worker.data.readings import current_readings
from fluffle.worker.data.recent_rows import in_window
from fluffle.worker.data.splits import Mask, Split

#: An array with pictures has at least this number of axes.
_OF_PICTURE = 3
#: If pictures have no value above this limit, they were scaled, for example to the range 0 to 1.
_SCALED = 5
_OF = "ClientData.of"


@dataclass(frozen=True, slots=True, eq=False)
class ClientData:
    """Examples of several clients, and the owner of each example.

    Readers such as ``read_csv`` return this object, and ``ClientData.of`` makes it from arrays. You
    can pass it to ``keras_task`` or ``torch_task``. In your own task class, let ``dataset()``
    return ``examples``, and let ``owners()`` return ``owners``. With the partition "natural",
    client k then has the examples of ``clients[k]``.

    Attributes:
        x: The inputs. The first axis counts the examples.
        y: The targets, in the same order.
        owners: The number of each example's owner, from 0 to N - 1, or None if there are no owners.
        clients: The owners' names, in the order of their numbers.
        classes: The classes' names, in the order of their numbers. It is empty if ``y`` was read as
            numbers.
        columns: The names of the columns of ``x``, in order. It is empty if they have no names.
        understood: One line that says how a reader has understood the file. Fluffle prints this
            line before the training. A reader sets this line with
            ``dataclasses.replace(data, understood=line(…))``.

    Example:
        >>> import fluffle as fl
        >>> data = fl.ClientData.of({"north": ([[1.0], [2.0]], [0, 1]), "south": ([[3.0]], [1])})
        >>> data.clients, data.owners.tolist()
        (('north', 'south'), [0, 0, 1])
    """

    x: NDArray[Any]
    y: NDArray[Any]
    owners: NDArray[Any] | None = None
    clients: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    understood: str = ""
    columns: tuple[str, ...] = ()
    #: The columns that have a unit in the file, such as "weight in kg", in alphabetical order.
    units: tuple[str, ...] = ()
    #: The names of the columns of ``y``, in order, if there are several targets.
    targets: tuple[str, ...] = ()
    #: Whether the user listed ``columns``. A test file may then have other names for them.
    columns_are_listed: bool = False
    #: The warnings in ``understood``, and those of ``split``. Fluffle logs them.
    doubts: tuple[str, ...] = ()
    #: The columns for which ``drop_rows_with`` has left out rows, each with the number of rows.
    missing: tuple[tuple[str, int], ...] = ()
    #: The table from which a reader has encoded ``x``. ``split`` needs it.
    encoded: Encoded | None = field(default=None, repr=False)
    #: For a table without an encoding: the checksum that ``x`` had when it was read.
    checksum: int | None = field(default=None, repr=False)
    #: The group of each example, such as its patient, shape (examples,). A group is never divided.
    groups: NDArray[Any] | None = field(default=None, repr=False)
    #: The time of each example, shape (examples,). ``split`` holds out the latest examples.
    times: NDArray[Any] | None = field(default=None, repr=False)
    #: How the table's file differs from a plain one.
    format: TableFormat | None = field(default=None, repr=False)
    #: The table's columns that were not read.
    unread: tuple[str, ...] = field(default=(), repr=False)
    #: How ``split`` has made these data.
    division: Division = field(default_factory=Division, repr=False)
    #: The cells of a study's table that are files. ``rows`` has their paths.
    files: FileCells | None = field(default=None, repr=False)
    #: Whether equal names in ``groups`` are one group even at two clients. None: they are, with a
    #: warning where it changes a split.
    shared_groups: bool | None = field(default=None, repr=False)
    #: What a run stores about the file from which these data come.
    reading: Reading | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if not isinstance(self.shared_groups, bool | None):
            raise UserError("shared_groups= is True or False")
        for name in ("groups", "times"):
            if (values := getattr(self, name)) is not None:
                object.__setattr__(self, name, per_example_array(values, len(self.y), name))
        description = self._description
        x, y = described_pair(self.x, self.y, description)
        for name, array in {
            "x": x,
            "y": y,
            "owners": named_owners(self.owners, self.clients),
        }.items():
            object.__setattr__(self, name, array)
        current_readings().note(description)
        announce(description)

    @property
    def _description(self) -> Description:
        has_columns = getattr(self.x, "shape", ())[-1:] == (len(self.columns),)
        is_of_reader = self.understood and not self.understood.startswith(_OF)
        return Description(
            line=self.understood,
            reading=self.reading,
            has_doubts=bool(self._doubts_of_reader),
            columns=column_names(self.x) or (self.columns if has_columns else ()),
            columns_are_listed=self.columns_are_listed,
            units=self.units if is_of_reader else None,
            encoding=self.encoded.encoding if self.encoded else None,
            table=self.encoded.table if self.encoded else None,
            checksum=self.checksum,
            format=self.format,
            targets=column_names(self.y) or self.targets,
            targets_are_listed=bool(self.targets),
            classes=self.classes or (() if is_of_reader else None),
            missing=self.missing,
            clients=self.clients,
            groups=self._distinct(self.groups),
            times=self.times if self.division.line else None,
            division=self.division,
            files=self.files,
        )

    @property
    def _doubts_of_reader(self) -> tuple[str, ...]:
        return tuple(doubt for doubt in self.doubts if doubt not in self.division.doubts)

    def _distinct(self, groups: NDArray[Any] | None) -> NDArray[Any] | None:
        """Returns names that are equal only for the same group."""
        if groups is None or self.owners is None or self.shared_groups is not False:
            return groups
        return qualify_groups(groups, self.owners, self.clients)

    @classmethod
    @explains_arguments
    def of(
        cls,
        clients: Mapping[str, tuple[ArrayLike, ArrayLike]],
        classes: tuple[str, ...] = (),
        *,
        columns: Sequence[str] | None = None,
    ) -> ClientData:
        """Join the arrays or data frames of several clients.

        Args:
            clients: A pair (x, y) for each client's name. The columns of data frames are matched by
                name. A client without examples is left out.
            classes: The classes' names, in the order of their numbers.
            columns: The columns of x to learn from, in order. Default: those of the first client.

        Returns:
            The examples of all clients, with their owners.

        Raises:
            UserError: If the clients' arrays do not fit together, or no client has an example.
        """
        data = cls.joined(clients, classes, columns)
        empty = [str(name) for name in clients if str(name) not in data.clients]
        about_columns = client_skew_warnings(data._description, data.x, data.owners)
        doubts = (*about_columns, *data.doubts_about_scale(), *empty_client_warnings(empty))
        if not doubts:
            return data
        return replace(data, understood=f"{_OF}: {'; '.join(doubts)}", doubts=doubts)

    @classmethod
    def joined(
        cls,
        clients: Mapping[str, tuple[ArrayLike, ArrayLike]],
        classes: tuple[str, ...] = (),
        columns: Sequence[str] | None = None,
    ) -> ClientData:
        """Does the same as ``of``, but leaves the warnings to the reader that calls it."""
        if not clients:
            raise UserError("these data have no clients")
        inputs = {}
        targets = {}
        for name, pair in clients.items():
            x, y = _inputs_and_targets(name, pair)
            if np.ma.is_masked(x) or np.ma.is_masked(y):
                raise UserError(f"{name}: an array has masked values. Fill them with .filled(…).")
            if _is_empty(x) and _is_empty(y):
                continue
            warn_about_row_order(x, y, str(name))
            inputs[name] = (
                x if columns is None else select_columns(x, columns_of(x), columns, str(name))
            )
            targets[name] = y
        if not inputs:
            raise UserError("none of these clients has an example")
        whole = joined_description({str(name): description_of(clients[name]) for name in inputs})
        x_parts = _align_clients(inputs, "x")
        y_parts = _align_clients(targets, "y")
        for name in inputs:
            _check(name, x_parts[name], y_parts[name])
        encoded = whole.encoded if columns is None or tuple(columns) == whole.columns else None
        names = whole.columns if encoded else _first_names(inputs)
        sizes = [len(part) for part in y_parts.values()]
        return cls(
            np.concatenate([*x_parts.values()]),
            np.concatenate([*y_parts.values()]),
            np.repeat(np.arange(len(sizes), dtype=np.int32), sizes),
            tuple(map(str, inputs)),
            classes,
            columns=tuple(columns or names),
            targets=_first_names(targets),
            encoded=encoded,
            groups=whole.groups,
            format=whole.format,
            division=Division(
                seeds=whole.division.seeds, depends_on_others=whole.division.depends_on_others
            ),
        )

    @classmethod
    @explains_arguments
    def by_name(
        cls,
        x: NDArray[Any],
        y: NDArray[Any],
        whose: NDArray[Any] | None,
        source: str,
        classes: tuple[str, ...] = (),
    ) -> ClientData:
        """Make client data from arrays that contain the examples of all clients.

        Args:
            x, y: The inputs and the targets.
            whose: An array with the name of each example's client, or None.
            source: What error messages call these data, such as the name of their file.
            classes: The classes' names, in the order of their numbers.

        Returns:
            The examples, with their owners.

        Raises:
            UserError: If the arrays do not fit together.
        """
        warn_about_row_order(x, y, source)
        columns = column_names(x)
        x = as_array(x, f"{source}: x")
        y = as_array(y, f"{source}: y")
        _check(source, x, y)
        if whose is None:
            return cls(x, y, classes=classes, columns=columns)
        if whose.shape != (len(y),):
            raise UserError(
                f"{source}: there are {len(y)} examples, but the list of their clients has shape "
                f"{whose.shape}"
            )
        names, owners = np.unique(whose, return_inverse=True)
        order = sorted(range(len(names)), key=lambda i: natural_sort_key(str(names[i])))
        places = np.argsort(order).astype(np.int32)
        clients = tuple(str(names[i]) for i in order)
        return cls(x, y, places[owners], clients, classes, columns=columns)

    @property
    def examples(self) -> Examples:
        """The inputs and targets, as ``Task.dataset`` and ``Task.test`` must return them."""
        return with_description(self.x, self.y, self._description)

    @property
    def rows(self) -> Rows:
        """For a study with files: a dict for each example, as MONAI's ``Dataset`` takes them. It
        has the paths, the encoded inputs and the target under the names of their columns.
        """
        if self.files is None:
            raise AttributeError("only a study with files in task.columns has rows. Use examples.")
        rows = Rows(self.files.rows(self.x, self.y, self.encoding))
        rows.source = self
        return rows

    @property
    def encoding(self) -> Encoding | None:
        """How a table's columns have become ``x``; None if ``x`` has them as they are."""
        return None if self.encoded is None else self.encoded.encoding.with_classes(self.classes)

    @explains_arguments
    def split(
        self,
        test: float | None = None,
        seed: int = 0,
        *,
        task: Any = None,
        stratify: bool = False,
        fold: int | None = None,
        folds: int | None = None,
        groups: ArrayLike | None = None,
        times: ArrayLike | None = None,
        time_format: str | None = None,
        stable: bool = True,
    ) -> tuple[ClientData, ClientData]:
        """Divide the data into training examples and test examples.

        Args:
            test: The share to hold out, such as 0.2. Without groups or times, the test examples are
                random rows of each client.
            seed: The seed of this choice. With ``task``, it is added to the task's own seed.
            task: Pass ``self`` in a task's method. If the experiment has ``task.folds``, the run's
                fold is then held out instead of the share ``test``. The clients in
                ``task.validators`` are in neither part. In the run of ``task.final_model``, both
                parts have all other examples, and the second part is not measured.
            stratify: Whether each class has the same share in both parts.
            fold, folds: Use these instead of ``test`` for a cross-validation. For example,
                ``fold=0, folds=5`` holds out the first of five folds.
            groups: Each example's patient, device or author. All examples of a group go into the
                same part. Default: the column that the reader got as ``group``.
            times: Each example's time. The latest examples of each client are then held out.
                Default: the column that the reader got as ``time``.
            time_format: The format of the dates in ``times``, as for ``read_csv``.
            stable: With True, only a group's name and the seed decide its part, so the group stays
                there when the data change. With False, the parts get exact numbers of groups.

        Returns:
            A pair of ``ClientData``: the training examples and the test examples. Both are encoded
            with the categories and means of the training examples. If you split these again, see
            ``encoded_like``.
        """
        of_run = Fold() if task is None else fold_of(task)
        if task is not None:
            seed += task.seed
        if of_run.count and (fold, folds) != (None, None):
            raise UserError("split(): the experiment has task.folds. Omit fold= and folds=.")
        if of_run.count:
            test, fold, folds = None, of_run.number or 0, of_run.count
        count = len(self.y)
        groups = self.groups if groups is None else per_example_array(groups, count, "groups")
        has_same = groups is not None and self.groups is not None and are_same(groups, self.groups)
        used_seeds = self.division.seeds if has_same else ()
        split = Split(test, seed, stratify, stable, fold, folds, used_seeds)
        times, doubts = self._times(times, time_format)
        if window := current_readings().window:
            current_readings().has_used_window = True
            if not (recent := in_window(window, count, times)).all():
                self = self._divided((recent, recent), groups, times, self.division)[0]
                count, groups, times = len(self.y), self.groups, self.times
        owners = np.zeros(count, np.int32) if self.owners is None else self.owners
        if only_validates():
            of_run.clients = self.clients
            whole = replace(self, groups=groups, times=times)
            return whole, whole
        if of_run.holds_nothing_out:
            sides = of_run.sides(np.zeros(count, np.bool_), owners, self.clients)
            line = f"split(): all {sides[0].sum():,} examples train the final model"
            return self._divided(sides, groups, times, self.division._replace(line=line))
        distinct = self._distinct(groups)
        held_out = split.chosen(self.y, owners, distinct, times)
        growing = growing_rows() if groups is None else None
        # Rows that come later are held out by lot.
        by_time = times is not None and not (growing and growing.sides)
        if growing:
            split = replace(split, used_seeds=self.division.seeds)
            is_as_read = self._description.gives(self.x)
            held_out = growing.held_out(self.x, self.y, split, held_out, is_as_read)
        sides = of_run.sides(held_out, owners, self.clients)
        used = sides[0] | sides[1]
        unread = printable(", ".join(self.unread), 100)
        division = split.division(sides[1][used], _at(distinct, used), by_time, unread)
        facts = [division.line]
        if window:
            facts.append(f"task.window has kept {count:,} of {len(recent):,} examples")
        if lost := len(np.setdiff1d(owners, owners[~held_out])):
            facts.append(f"{lost:,} of the clients have only test examples")
        doubts += self._doubts_about_groups(groups, stable)
        if of_run.assessed is None and (groups is not None or by_time):
            doubts += split.share_warnings(
                held_out[used], owners[used], self.clients, _at(distinct, used)
            )
        doubts = [doubt for doubt in doubts if doubt not in self._doubts_of_reader]
        division = division._replace(line="; ".join(facts + doubts), doubts=tuple(doubts))
        if growing:
            division = division._replace(seeds=(*self.division.seeds, seed))
        if groups is None or not stable or self.division.depends_on_others:
            division = division._replace(depends_on_others=True)
            current_readings().dependent_splits.add(int(sides[0].sum()))
        return self._divided(sides, groups, times, division)

    def encoded_like(self, training: ClientData) -> ClientData:
        """Encode these rows again, with the categories and means of other rows.

        Each ``split`` takes the encoding from its own training examples. So after a second split,
        the test examples of the first need the new one.

        Args:
            training: Another part of this table, or a table that was read with the same arguments.

        Returns:
            The same examples with a new ``x``.

        Raises:
            UserError: If the features were read in another way, or ``x`` was changed.

        Example:
            >>> import pandas as pd
            >>> import fluffle as fl
            >>> table = pd.DataFrame({"age": range(20, 80, 3), "ill": [0, 1] * 10})
            >>> rest, test = fl.read_frame(table, target="ill", standardize=True).split(test=0.2)
            >>> train, validation = rest.split(test=0.25)
            >>> test.encoded_like(train).encoding == train.encoding
            True
        """
        if not isinstance(training, ClientData):
            raise UserError("encoded_like() takes the training data as split() has returned them")
        own, other = self.encoded, training.encoded
        if own is None and other is None:
            return self
        if own is None or other is None or not own.is_read_like(other):
            raise UserError(
                "encoded_like(): the features were read in different ways. Read this table with "
                "like=train."
            )
        if not own.gives(self.x):
            raise UserError("x was changed. Call encoded_like() first, and then change x.")
        encoded = Encoded(own.table.like(other.encoding), other.encoding)
        return self._with_table(encoded)._with_unknown_words(encoded, "encoded_like()")

    def _divided(
        self,
        sides: tuple[Mask, Mask],
        groups: NDArray[Any] | None,
        times: NDArray[Any] | None,
        division: Division,
    ) -> tuple[ClientData, ClientData]:
        first, second = (
            replace(
                part,
                groups=_at(groups, rows),
                times=_at(times, rows),
                division=division,
                doubts=(*part._doubts_of_reader, *division.doubts),
            )
            for part, rows in zip(self._parts(*sides), sides, strict=True)
        )
        return first, second

    def _times(
        self, given: ArrayLike | None, form: str | None
    ) -> tuple[NDArray[Any] | None, list[str]]:
        """Returns the times of a split, and the warnings about them."""
        cells = self.times if given is None else per_example_array(given, len(self.y), "times")
        are_read = given is None and cells is not None and cells.dtype.kind == "f"
        if form is not None and (cells is None or are_read):
            raise UserError("split(): time_format= needs times=. For a column, give it the reader.")
        if cells is None:
            return None, []
        if are_read and reads_by_patient():  # an unclear time is NaN, and no training uses times
            return cells, []
        times = as_times(cells, "times=", form)
        return times, [] if are_read else [*time_warnings(cells, times, "times=", form)]

    def _doubts_about_groups(self, groups: NDArray[Any] | None, stable: bool) -> Iterator[str]:
        if groups is None:
            return
        is_told = groups is self.groups and "is read as a group" in self.understood
        gaps = [] if is_told else [*missing_group_warnings(groups)]
        yield from gaps or group_size_warnings(groups)
        # In a stable split, equal names have the same side in any case.
        if not stable and self.owners is not None and self.shared_groups is None:
            yield from shared_group_warnings(groups, self.owners)

    def _parts(self, training: Mask, held_out: Mask) -> tuple[ClientData, ClientData]:
        if self.encoded is not None and self.encoded.gives(self.x):
            return self._encoded_parts(self.encoded, training, held_out)
        if self.encoded is not None and self.encoded.table.learns:
            raise UserError(
                "split() encodes the table again from its training examples, but x was changed. "
                "Split first, and then change x."
            )
        return self._only(training), self._only(held_out)

    def _encoded_parts(
        self, whole: Encoded, training: Mask, held_out: Mask
    ) -> tuple[ClientData, ClientData]:
        kept = whole.table.only(training)
        check_may_learn(kept, "split()")
        encoding = kept.encoding()
        aside = Encoded(whole.table.only(held_out).like(encoding), encoding)
        train = self._only(training)._with_table(Encoded(kept, encoding))
        test = self._only(held_out)._with_table(aside)
        if kept.learns:
            test = test._with_unknown_words(aside, "the test examples of split()")
        return train, test

    def _with_table(self, encoded: Encoded) -> ClientData:
        x = encoded.table.inputs(encoded.encoding)
        return replace(self, x=x, columns=encoded.encoding.inputs, encoded=encoded)

    def _with_unknown_words(self, encoded: Encoded, source: str) -> ClientData:
        """Returns these data with warnings about the words that have no category."""
        if doubts := tuple(encoded.table.unknown(encoded.encoding)):
            return replace(self, understood=f"{source}: {'; '.join(doubts)}", doubts=doubts)
        return self

    def _only(self, chosen: NDArray[np.bool_]) -> ClientData:
        owners = _at(self.owners, chosen)
        x = self.x[chosen]
        is_as_read = self.checksum is not None and self.checksum == checksum_of(self.x)
        checksum = checksum_of(x) if is_as_read else None
        files = self.files.only(chosen) if self.files else None
        return replace(
            self,
            x=x,
            y=self.y[chosen],
            owners=owners,
            checksum=checksum,
            groups=None,
            times=None,
            files=files,
        )

    def doubts_about_scale(self) -> list[str]:
        """Returns a warning if only some clients seem to have scaled their pictures."""
        x = self.x
        if self.owners is None or x.ndim < _OF_PICTURE or x.dtype.kind != "f" or not x.size:
            return []
        largest = np.full(len(self.clients), np.nan)
        np.fmax.at(largest, self.owners, x.max(axis=tuple(range(1, x.ndim))))
        are_scaled = largest <= _SCALED
        are_whole = (largest > _SCALED * 20) & (largest <= 255)
        if not (are_scaled.any() and are_whole.any()):
            return []
        scaled = int(are_scaled.argmax())
        whole = int(are_whole.argmax())
        # If both clients have fractions, x may be time series or other measurements.
        if not _has_fractions(x, self.owners == scaled) or _has_fractions(x, self.owners == whole):
            return []
        doubt = (
            f"the largest value in x is {largest[scaled]:g} for {self.clients[scaled]}, but "
            f"{largest[whole]:g} for {self.clients[whole]}. If these are pictures, scale those of "
            "all clients in the same way"
        )
        return [doubt]


class Rows(list[dict[str, Any]]):
    """A list by which a data set leads back to its patients and clients."""

    source: ClientData

    @property
    def is_intact(self) -> bool:
        """Whether the list still has the files of its source, in their order."""
        paths = self.source.files.paths if self.source.files else {}
        return all([row.get(name) for row in self] == own.tolist() for name, own in paths.items())


def empty_client_warnings(clients: Sequence[str]) -> list[str]:
    """Returns the warning that these clients have no examples, if there are any."""
    if not clients:
        return []
    names = printable(", ".join(clients), 200)
    if len(clients) == 1:
        return [f"1 client without examples is left out: {names}"]
    return [f"{len(clients):,} clients without examples are left out: {names}"]


def _at(values: NDArray[Any] | None, chosen: NDArray[np.bool_]) -> NDArray[Any] | None:
    return None if values is None else values[chosen]


def per_example_array(values: ArrayLike, count: int, name: str) -> NDArray[Any]:
    """Returns the argument ``name`` as an array with this length."""
    array = np.asarray(values)
    if array.shape != (count,):
        raise UserError(
            f"{name}= must have one value for each of the {count:,} examples. To name a table's "
            f"column, give the reader {name[:-1]}=."
        )
    return array


def _inputs_and_targets(client: str, pair: Any) -> tuple[Any, Any]:
    """Returns a client's inputs and targets. Raises: UserError if its data are no pair."""
    if not are_batches(pair):
        with suppress(TypeError, ValueError):
            x, y = pair
            return x, y
    raise UserError(
        f"{client}: {_OF} takes a pair (x, y) for each client, not this {type(pair).__name__}. "
        "Pass a dict of data sets directly to keras_task or torch_task."
    )


def _is_empty(values: Any) -> bool:
    try:
        return len(values) == 0
    except TypeError:  # one value, which is refused later
        return False


def _first_names(parts: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the names of the columns of the first data frame, or () if there is none."""
    return next(filter(None, map(column_names, parts.values())), ())


def _align_clients(parts: Mapping[str, Any], what: str) -> dict[str, NDArray[Any]]:
    """Returns each client's inputs or targets as an array, with the columns in one order.

    what: "x" or "y". Raises: UserError if the arrays do not fit together.
    """
    wanted = _first_names(parts)
    named_by = next((client for client, part in parts.items() if column_names(part)), "")
    arrays: dict[str, NDArray[Any]] = {}
    for client, part in parts.items():
        names = column_names(part)
        places = matching_places(names, wanted, client, named_by) if names else []
        if places is None:
            remedy = "List the common columns in columns=[…], or rename them."
            raise UserError(
                f"{client}: {what} {differences(names, wanted)}, unlike {what} of {named_by}. "
                + (remedy if what == "x" else "Give all clients the same columns.")
            )
        arrays[client] = as_array(columns_at(part, places) if names else part, f"{client}: {what}")
    first_client, first = next(iter(arrays.items()))
    for client, array in arrays.items():
        if array.shape[1:] != first.shape[1:]:
            raise UserError(
                f"an example's {what} has shape {array.shape[1:]} in the data of {client}, "
                f"but {first.shape[1:]} in the data of {first_client}"
            )
        if (array.dtype.kind in "US") != (first.dtype.kind in "US"):
            raise UserError(
                f"{what} has dtype {array.dtype} in the data of {client}, but {first.dtype} "
                f"in the data of {first_client}. Use numbers in both, or text in both."
            )
    return arrays


def _check(name: str, x: NDArray[Any], y: NDArray[Any]) -> None:
    if len(x) != len(y):
        raise UserError(f"{name}: {len(x)} examples in x, but {len(y)} in y")


def _has_fractions(x: NDArray[Any], chosen: NDArray[np.bool_]) -> bool:
    return any((x[i] != np.rint(x[i])).any() for i in np.flatnonzero(chosen))


def natural_sort_key(name: str) -> list[tuple[int, str]]:
    """Returns a sort key for names that contain numbers: site-2 comes before site-10."""
    pieces = re.split(r"(\d+)", name)
    return [(int(piece), "") if piece.isdecimal() else (-1, piece) for piece in pieces]
