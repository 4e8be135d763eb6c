"""The readers of tables: one file for each client, or a column that names the clients."""

from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from fluffle.base.errors import requires_extra
from fluffle.schemas.metadata.table_encoding import TableFormat
from fluffle.schemas.other_names import explains_arguments
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.reading_context import needs_synthetic_rows
from fluffle.worker.data.readings import current_readings
from fluffle.worker.data.spellings import ClassOrder
from fluffle.worker.files.folder_listing import ChosenFiles
from fluffle.worker.files.resumed_arguments import record_readings
from fluffle.worker.files.study_columns.synthetic_rows import synthetic_sheet
from fluffle.worker.files.table_formats.sheet import ColumnRequest, Dropped, Sheet, TargetKind
from fluffle.worker.files.table_parsing.encoding_arguments import (
    Categories,
    EncodingRequest,
    Fill,
    Like,
    Marks,
    Missing,
    Standardize,
)
from fluffle.worker.files.table_parsing.source_files import (
    PARQUET_SUFFIXES,
    TABLE_SUFFIXES,
    TableSource,
    source_of,
)


@explains_arguments
@record_readings
def read_csv(
    path: str | Path,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    group: str | None = None,
    shared_groups: bool | None = None,
    time: str | None = None,
    time_format: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    categories: Categories = (),
    fill: Fill | None = None,
    missing: Missing = (),
    mark_missing: Marks = False,
    standardize: Standardize = False,
    like: Like | None = None,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    names: Sequence[str] | None = None,
    target_kind: TargetKind | None = None,
    class_order: ClassOrder = "value",
    drop_rows_with: Dropped = (),
    keep_index: bool = False,
    keep_totals: bool = False,
    files: str | Sequence[str] | None = None,
    by_file: bool | None = None,
) -> ClientData:
    """Read examples from CSV files or workbooks.

    A title, comments, empty rows and rows of totals are left out. ``ClientData.understood`` names
    them, and warns of cells that can have two meanings.

    Args:
        path: A file, which may be packed (.gz, .zip), or a folder with one file for each client.
        target: The column to predict, with numbers or words. It may also be a list of columns with
            numbers.
        client: The column that names each row's client. Names are text, so 007 and 7 are two
            clients.
        group: The column that names each row's patient, device or author. When test or validation
            examples are held out, all rows of a group stay together.
        shared_groups: Whether the same name at two clients means the same group, as it does by
            default. Pass False if each hospital numbers its own patients.
        time: A column of dates or numbers. ``ClientData.split`` then holds out the latest rows.
        time_format: The format of these dates as for ``strptime``, such as "%d-%b-%y", or "number".
        features: The columns to learn from. Default: all other columns except row numbers.
        classes: The words of the target, in the order of their numbers. Default: the sorted words.
            Sites that read their own files must give ``features`` and ``classes``, so that a number
            has the same meaning at all sites.
        categories: The features to encode with one input for each category (one-hot), such as
            ``["sex"]``. To fix the categories and their order, pass ``{"sex": ["f", "m"]}``.
        fill: What replaces an empty cell in a column of numbers: "mean", a number, or a dict such
            as ``{"age": "mean", "bmi": 25}``.
        missing: Further values that count as empty cells, such as ``["-9"]`` in all features, or
            ``{"chol": [0]}`` in one.
        mark_missing: The features that get a further input, which is 1 where the cell is empty.
            True means all features that have empty cells.
        standardize: The features to scale to mean 0 and standard deviation 1, such as ``["age"]``.
            True means all columns of numbers. To give a column's mean and standard deviation
            yourself, pass ``{"age": (60, 10)}``.
        like: The training data, their ``encoding``, or a file such as ``model.encoding.json``. This
            table then gets the same features, categories and means. Unless you pass ``classes``, it
            also gets the same classes.
        delimiter, decimal: Such as ";" and ",". By default, Fluffle recognises them.
        encoding: Such as "cp1252". Default: UTF-8, or UTF-16 if the file has its byte-order mark.
        sheet: The workbook's sheet. Default: the sheet that has the columns.
        names: The names of all columns, in order, if the table has no header.
        target_kind: "classes" or "numbers". By default, the target has numbers if each cell is a
            number such as ``1,234.5`` or ``5 kg``, or true or false. Words, and codes such as
            ``007``, are classes.
        class_order: How classes that are numbers are sorted. "value" gives 1, 2, 10, and "text"
            gives 1, 10, 2.
        drop_rows_with: Values such as ``["", "NA"]``. A row is left out if it has one of them in
            any column that is read. With ``{"ward": [""]}``, only this column is checked.
        keep_index: Whether row numbers and pandas' index are features.
        keep_totals: Whether rows that look like totals are examples.
        files: Patterns for the files to read in a folder, such as "*.xlsx". The pattern
            "!notes.csv" leaves one file out. By default, Fluffle reads the .csv and .tsv files. If
            there are none, it looks for packed tables, and then for workbooks.
        by_file: Whether each file of a folder is a client. By default it is, unless you pass
            ``client``, or the files are pieces of one table, as Spark and Dask save them.

    Returns:
        The examples as ``ClientData``. ``x`` has the shape (rows, inputs). It is float32, or
        float64 if float32 would change the whole part of a number, such as a code of eight digits.

    Raises:
        UserError: If the table cannot be read, lacks a column, or has a cell that does not fit its
            column.

    Example:
        >>> import fluffle as fl
        >>> with open("visits.csv", "w") as file:
        ...     for row in ("ward,age,pain", "A,34,mild", "A,51,severe", "B,47,mild"):
        ...         print(row, file=file)
        >>> data = fl.read_csv("visits.csv", target="pain", client="ward")
        >>> data.clients, data.classes, data.y.tolist()
        (('A', 'B'), ('mild', 'severe'), [0, 1, 0])
    """
    wanted, request = _requests(locals())

    def read(file: Path) -> Sheet:
        from fluffle.worker.files.table_formats.dispatch import FormatOptions, sheet_in

        named = [name for name in wanted.named if name not in source.cells_in_path(file)]
        form = FormatOptions(delimiter, encoding, sheet, names)
        return sheet_in(file, named, form, is_alone=file == Path(path))

    source = source_of(Path(path), TABLE_SUFFIXES, wanted, files, by_file)
    data = _read_files(source, wanted, request, read)
    given: dict[str, Any] = {"delimiter": delimiter, "encoding": encoding, "sheet": sheet}
    if names is not None:
        given |= {"names": tuple(map(str, names)), "targets": tuple(wanted.targets)}
    if data.format is not None:
        given |= data.format.model_dump(exclude_defaults=True)
    return replace(data, format=TableFormat(**given)) if any(given.values()) else data


@explains_arguments
@record_readings
def read_parquet(
    path: str | Path,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    group: str | None = None,
    shared_groups: bool | None = None,
    time: str | None = None,
    time_format: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    categories: Categories = (),
    fill: Fill | None = None,
    missing: Missing = (),
    mark_missing: Marks = False,
    standardize: Standardize = False,
    like: Like | None = None,
    decimal: str | None = None,
    target_kind: TargetKind | None = None,
    class_order: ClassOrder = "value",
    drop_rows_with: Dropped = (),
    keep_index: bool = False,
    keep_totals: bool = False,
    files: str | Sequence[str] | None = None,
    by_file: bool | None = None,
) -> ClientData:
    """Read examples from Parquet files. ``read_csv`` explains the shared arguments in full.

    Args:
        path: A file, or a folder with one file for each client. A folder may also be partitioned,
            as in ``site=north/part-0.parquet``. Without ``client``, each subfolder is then a
            client.
        target: The column to predict.
        client: The column that names each row's client.
        features: The columns to learn from. Default: all other columns except row numbers.
        group, shared_groups, time, time_format: Which rows ``ClientData.split`` keeps together, and
            which are the latest.
        classes, target_kind, class_order: How the target becomes numbers.
        categories, standardize, like: How the features become the model's inputs.
        fill, missing, mark_missing, drop_rows_with: What happens to empty cells.
        decimal: The decimal sign of numbers that are stored as text.
        keep_index, keep_totals: Whether to keep row numbers, and rows of totals.
        files, by_file: Which files of a folder are read, and whether each is a client.

    Returns:
        The examples as ``ClientData``. ``x`` is as for ``read_csv``.

    Raises:
        UserError: If the table cannot be read, lacks a column, or has a cell that does not fit its
            column.
    """
    wanted, request = _requests(locals())

    def read(file: Path) -> Sheet:
        from fluffle.worker.files.table_formats.parquet import read_sheet

        return read_sheet(file)

    source = source_of(Path(path), PARQUET_SUFFIXES, wanted, files, by_file)
    return _read_files(source, wanted, request, read)


@explains_arguments
def read_frame(
    frame: Any,
    *,
    target: str | Sequence[str],
    client: str | None = None,
    group: str | None = None,
    shared_groups: bool | None = None,
    time: str | None = None,
    time_format: str | None = None,
    features: Sequence[str] | None = None,
    classes: Sequence[str] | None = None,
    categories: Categories = (),
    fill: Fill | None = None,
    missing: Missing = (),
    mark_missing: Marks = False,
    standardize: Standardize = False,
    like: Like | None = None,
    decimal: str | None = None,
    target_kind: TargetKind | None = None,
    class_order: ClassOrder = "value",
    drop_rows_with: Dropped = (),
    keep_index: bool = False,
    keep_totals: bool = False,
) -> ClientData:
    """Read examples from a data frame. ``read_csv`` explains the shared arguments in full.

    Args:
        frame: A data frame of pandas, Polars or Arrow. None and NaN are empty cells. The index of
            pandas is not a column.
        target: The column to predict.
        client: The column that names each row's client.
        features: The columns to learn from. Default: all other columns except row numbers.
        group, shared_groups, time, time_format: Which rows ``ClientData.split`` keeps together, and
            which are the latest.
        classes, target_kind, class_order: How the target becomes numbers.
        categories, standardize, like: How the features become the model's inputs.
        fill, missing, mark_missing, drop_rows_with: What happens to empty cells.
        decimal: The decimal sign of numbers that are stored as text.
        keep_index, keep_totals: Whether to keep row numbers, and rows of totals.

    Returns:
        The examples as ``ClientData``. ``x`` is as for ``read_csv``.

    Raises:
        UserError: If the table cannot be read, lacks a column, or has a cell that does not fit its
            column.

    Example:
        >>> import pandas as pd
        >>> import fluffle as fl
        >>> visits = pd.DataFrame({"age": [30, 50], "sex": ["f", "m"], "days": [2.5, 6.0]})
        >>> fl.read_frame(visits, target="days", categories=["sex"]).columns
        ('age', 'sex=f', 'sex=m')
    """
    wanted, request = _requests(locals())
    with requires_extra("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.table_formats.data_frames import SOURCE, frame_sheet
        from fluffle.worker.files.table_parsing.examples import read_tables
    name = Path(SOURCE)
    source = TableSource(name, ChosenFiles([name], [], []), client)
    data = read_tables(source, wanted, request, lambda _: frame_sheet(frame))
    rows = len(data.y)
    current_readings().add(f"{SOURCE} of {rows:,} rows", rows, description_of(data.examples))
    return data


def _requests(arguments: dict[str, Any]) -> tuple[ColumnRequest, EncodingRequest]:
    """Gives each request those arguments of a reader that are its fields."""
    request = EncodingRequest(**{one.name: arguments[one.name] for one in fields(EncodingRequest)})
    own = {one.name: arguments[one.name] for one in fields(ColumnRequest) if one.name in arguments}
    own["features"] = request.features(own["features"])
    return ColumnRequest(**own, is_like=request.like is not None), request


def _read_files(
    source: TableSource,
    wanted: ColumnRequest,
    request: EncodingRequest,
    read: Callable[[Path], Sheet],
) -> ClientData:
    """As ``read_tables``, for a path that may be missing."""
    with requires_extra("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.table_parsing.examples import read_tables
    if not (needs_synthetic_rows(source.path) and wanted.features):
        return read_tables(source, wanted, request, read)
    rules = request.rules(wanted.features, str(source.path))
    classes = wanted.classes or request.classes
    wanted = replace(wanted, time_format=None)  # the made-up times are numbers
    data = read_tables(source, wanted, request, lambda _: synthetic_sheet(wanted, classes, rules))
    return replace(data, understood="")
