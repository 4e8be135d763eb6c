"""Compares the files of one column with what the study declares, and sums them up."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tables.columns import DeclaredColumn
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.files.scans.monai_loading import spacing_of
from fluffle.worker.files.scans.scan_statistics import MISSING, Fault, ScanFacts, sizes_text
from fluffle.worker.files.study_columns.column_matching import MAX_LEFT_OUT, ColumnMatch

#: Headers round their numbers: grids may be this share of a voxel apart, and spacings this share.
_SAME_PLACE = 0.1
_SAME_SPACING = 1e-4
#: MONAI resamples two volumes to one size only if their spacings are at most so many mm apart.
_MONAI_SPACING = 1e-3
#: How many files a summary names for each fault.
_NAMED = 3


def fault_of(column: DeclaredColumn, own: ScanFacts, grid: ScanFacts | None) -> Fault | None:
    """grid: the file whose grid this one must have."""
    if grid and (difference := _other_grid(own, grid)):
        return Fault("not on the grid of the image", difference)
    channels = column.channels or 1
    if own.channels != channels:
        return Fault(f"with other channels than the study's {channels}", f"has {own.channels}")
    if column.labels and (others := sorted({*own.counts} - {*column.labels.values()})):
        declared = format_names([*map(str, column.labels.values())])
        found = format_names([f"{value:.8g}" for value in others], 4)
        return Fault(
            f"with other labels than {declared} ({_label_remedy(own, others)})", f"has {found}"
        )
    if column.spacing:
        low, high = column.spacing
        limits = low * (1 - _SAME_SPACING), high * (1 + _SAME_SPACING)
        if not all(limits[0] <= one <= limits[1] for one in own.spacing):
            kind = f"with a spacing outside {low:g} to {high:g} mm"
            return Fault(kind, f"has {sizes_text(own.spacing)}")
    return None


def _label_remedy(own: ScanFacts, others: Sequence[float]) -> str:
    if not own.is_finite:
        return "replace NaN and infinity by the background"
    if own.is_scaled:
        return "their headers scale them by scl_slope, so round them, and save them as uint8"
    if any(value % 1 for value in others):
        return "round them to whole numbers, and resample masks only by the nearest neighbour"
    return "save them with the study's values, without smoothing or JPEG's compression"


def monai_obstacle(own: ScanFacts, grid: ScanFacts | None) -> str:
    """Returns why MONAI does not load a file without a fault as the check has seen it; or ""."""
    if own.monai_obstacle or own.affine is None or own.monai_affine is None:
        return own.monai_obstacle
    spacing = spacing_of(own.monai_affine)
    stays = _distance(own, own.monai_affine - own.affine) <= _SAME_PLACE * min(own.spacing)
    if not (stays and np.allclose(spacing, own.spacing, rtol=0.01)):
        return "whose sform, qform and pixdim disagree (set all three from the right affine)"
    if grid is None or grid.monai_affine is None or monai_obstacle(grid, None):
        return ""
    if np.abs(spacing - spacing_of(grid.monai_affine)).max() > _MONAI_SPACING:
        return "with a slightly other spacing than the image (save them with its affine)"
    return ""


def _distance(facts: ScanFacts, difference: NDArray[Any]) -> float:
    """Returns how many mm the difference of two affines moves a voxel at most."""
    corners = np.array([*product(*((0, size) for size in facts.shape), [1])])
    return float(np.linalg.norm(corners @ difference.T, axis=1).max())


def _other_grid(own: ScanFacts, other: ScanFacts) -> str:
    if own.shape != other.shape:
        return f"has {sizes_text(own.shape)}, not {sizes_text(other.shape)}"
    if own.affine is None or other.affine is None:
        return ""
    if own.orientation != other.orientation:
        return f"has the axes {own.orientation}, not {other.orientation}"
    apart = _distance(own, own.affine - other.affine)
    return "" if apart <= _SAME_PLACE * min(other.spacing) else f"is up to {apart:.3g} mm away"


def match_file_column(
    column: DeclaredColumn, names: Sequence[str], found: Sequence[ScanFacts | Fault]
) -> ColumnMatch:
    """Returns how a column fits. Any number of files may be missing, but few may be wrong."""
    usable = {row: one for row, one in enumerate(found) if isinstance(one, ScanFacts)}
    faults = defaultdict(list)
    for name, one in zip(names, found, strict=True):
        if isinstance(one, Fault):
            faults[one.kind].append(f"{name} ({one.detail})" if one.detail else name)
    parts = [f"{len(own):,} {kind}: {format_names(own, _NAMED)}" for kind, own in faults.items()]
    text = "; ".join([", ".join(_summary(column, [*usable.values()])), *parts])
    listed = [f"{name}: {kind}" for kind, own in faults.items() for name in own]
    present = len(found) - len(faults[MISSING.kind])
    if not present:
        return ColumnMatch(column, f"{text}. Paths begin in the data's folder.", faults=listed)
    has_limit = not (usable and reads_by_patient())  # one patient may tip a share
    if has_limit and present - len(usable) > MAX_LEFT_OUT * present:
        remedy = f"At most {MAX_LEFT_OUT:.0%} of the files may be wrong. Correct or remove them."
        return ColumnMatch(column, f"{text}. {remedy}", faults=listed)
    figures = defaultdict(lambda: np.full(len(found), np.nan, np.float32))  # type: ignore[var-annotated]
    for row, facts in usable.items():
        for name, value in _figures(column, facts):
            figures[f"{column.name}: {name}"][row] = value
    left_out = np.delete(np.arange(len(found)), [*usable])
    return ColumnMatch(column, text, np.array(names, object), left_out, listed, dict(figures))


def _figures(column: DeclaredColumn, facts: ScanFacts) -> Iterator[tuple[str, float]]:
    if column.labels:
        voxels = sum(facts.counts.values())
        for name, value in column.labels.items():
            yield f"% {name}", 100 * facts.counts.get(value, 0) / voxels
        return
    for what, values in (("size", facts.shape), ("spacing", facts.spacing)):
        yield from zip((f"{what} {axis}" for axis in "xyz"), facts.upright(values), strict=False)


def _summary(column: DeclaredColumn, usable: Sequence[ScanFacts]) -> Iterator[str]:
    yield format_count(len(usable), f"usable {column.file}")
    if not usable:
        return
    if labels := column.labels:
        counts = {name: sum(labels[name] in one.counts for one in usable) for name in labels}
        yield format_names([f"{name} in {count:,}" for name, count in counts.items()], 12)
        return
    yield f"size {_span([one.upright(one.shape) for one in usable])}"
    if column.file == "volume":
        yield f"spacing {_span([one.upright(one.spacing) for one in usable])} mm"
        yield f"axes {' and '.join(Counter(one.orientation for one in usable))}"
    if count := sum(not one.is_finite for one in usable):
        yield f"{count:,} with NaN or infinite values, which the study's code must replace"


def _span(sizes: Sequence[Sequence[float]]) -> str:
    ends = np.min(sizes, axis=0).tolist(), np.max(sizes, axis=0).tolist()
    return " to ".join(dict.fromkeys(map(sizes_text, ends)))
