"""Checks the files beside the ledger: weights, the open buffer, and archived updates.

A file is harmless if no row of the ledger refers to it. Such a file remains if an aggregator writes
it, but crashes before it commits the transaction.
"""

from collections.abc import Iterator

from fluffle.aggregator.ledger.orphan_files import newest_model
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.update_archive import UPDATES
from fluffle.aggregator.strategies.base import model_of
from fluffle.schemas import Experiment, UserError, tensors_sha256


def weights_are_there(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that the weights of the best version and of the last versions exist, are undamaged,
    and have the recorded hashes, and that the ledger has not lost versions whose weights exist.
    """
    newest = newest_model(ledger.folder)
    latest = ledger.latest_version()
    # An aggregator writes the weights of a version before it records the version.
    if newest > latest + 1 and not ledger.has_moved_on():
        yield (
            f"the ledger has lost its newest records: it has {max(latest, 0)} versions, but there "
            f"are weights of version {newest}"
        )
    columns = "SELECT version, file, weights_sha256 FROM versions"
    keep = experiment.aggregation.keep_versions
    rows = ledger.query(f"{columns} ORDER BY version DESC LIMIT ?", keep)
    if experiment.aggregation.keep_updates and rows and rows[-1][0] > 0:
        rows += ledger.query(f"{columns} WHERE version = 0")
    if (best := ledger.best()) is not None:
        rows += ledger.query(f"{columns} WHERE version = ? AND version < ?", best[0], rows[-1][0])
    for version, name, sha256 in rows:
        try:
            state = ledger.store.read(name)
        except UserError as error:
            if not ledger.has_moved_on():
                yield f"the weights of version {version} are missing or damaged: {error}"
            continue
        if tensors_sha256(model_of(state)) != sha256:
            yield f"the weights of version {version} do not match their hash in the ledger: {name}"


def sums_are_there(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that the sums of updates in the last partial checkpoint, the strategy's files with
    clients' arrays, and the clients' states exist and are undamaged.
    """
    files = dict.fromkeys(ledger.cache_files(), "the strategy's file for a client")
    for (client, _), file in ledger.state_files().items():
        files[file] = f"the state of client {client}"
    if buffer_file := ledger.meta.get("buffer_file"):
        files[buffer_file] = "the open buffer"
    for name, what in files.items():
        if not ledger.store.intact(name) and not ledger.has_moved_on():
            yield f"{what} is missing or damaged: {name}"


def kept_updates_are_there(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that every recorded update was kept, that kept updates do not overlap, and that the
    files are complete.
    """
    if not experiment.aggregation.keep_updates:
        return
    for one, other, wrong in (
        ("updates", "kept", "is in the ledger, but was not archived"),
        ("kept", "updates", "was archived, but is not in the ledger"),
    ):
        for (update_id,) in ledger.query(
            f"SELECT update_id FROM {one} WHERE update_id NOT IN (SELECT update_id FROM {other})"
        ):
            yield f"update {update_id} {wrong}"
    before = ""
    end = 0
    for update_id, segment, start, size in ledger.query(
        "SELECT update_id, segment, start, bytes FROM kept ORDER BY segment, start"
    ):
        if start < (end if segment == before else 0):
            yield (
                f"the archived update {update_id} overlaps another update in {segment} at byte "
                f"{start}"
            )
        before = segment
        end = start + size
    for segment, end in ledger.query(
        "SELECT segment, MAX(start + bytes) FROM kept GROUP BY segment"
    ):
        path = ledger.folder / UPDATES / segment
        there = path.stat().st_size if path.is_file() else 0
        if there < end:
            yield f"archived updates are missing: {segment} has {there} of {end} bytes"
