"""Replays every version from the archived updates, and compares it with the ledger.

A version depends only on the previous version, on its own updates, and on the order in which they
were aggregated. So the replay must give the recorded bytes, even if the run had partial
checkpoints, crashes and restarts. The bytes are the same only on a machine with the same processor
family and NumPy (``numeric_platform``). On other machines, the recomputed weights may differ by
``TOLERANCE`` from the weights that the run folder still has.
"""

import json
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.aggregator.coordinator.admission import restore_update
from fluffle.aggregator.coordinator.client_selector import client_order
from fluffle.aggregator.coordinator.lora_ranks import pad_to_full_rank
from fluffle.aggregator.disk_space import Disk
from fluffle.aggregator.ledger.earlier import (
    lost_writes_note,
    refuse_retired_formula,
    refuse_two_rules,
)
from fluffle.aggregator.ledger.experiment_and_environment import numeric_platform
from fluffle.aggregator.ledger.facts.epsilon import noise_of
from fluffle.aggregator.ledger.provenance import CODE, changed_file, stages_of
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.strategy_cache import OPEN, read_entries
from fluffle.aggregator.ledger.update_archive import ArchiveLocation, read_archived_update
from fluffle.aggregator.mapped_tensors import release_pages
from fluffle.aggregator.strategies.base import (
    SENT_STATE,
    State,
    Strategy,
    model_of,
    update_spec,
    with_evaluations,
)
from fluffle.aggregator.strategies.extras import is_built_in, step_at, takes_any_extras, with_extras
from fluffle.aggregator.strategies.methods.balanced.strategy import without_sites
from fluffle.aggregator.strategies.registry import make_strategy, with_privacy
from fluffle.base.sizes import human_bytes
from fluffle.plugins.code_files import files_of, imported_from
from fluffle.schemas import ClientUpdate, DecodeError, Experiment, Tensors, UserError, decode
from fluffle.schemas.earlier import is_legacy_record
from fluffle.schemas.tensors import Array, spec, tensors_sha256

#: The largest allowed difference on another machine, relative to the tensor's largest value.
TOLERANCE = 1e-5


class ReplayMismatch(Exception):
    """A version cannot be recomputed, or its recomputed weights differ. The text has the
    evidence, in one line.
    """


@dataclass
class ReplayResult:
    """The result of a replay."""

    versions: int = 0
    updates: int = 0
    bytes: int = 0
    #: The first problem.
    problem: str | None = None
    #: The processor and NumPy of the run, if this machine's arithmetic is different.
    elsewhere: str | None = None
    #: Versions whose recomputed weights are not byte for byte the same as in the run. On a machine
    #: with another arithmetic, different bytes are not a problem.
    other_bytes: list[int] = field(default_factory=list)
    #: The largest relative difference of each version in ``other_bytes`` whose weights file still
    #: exists.
    apart: dict[int, float] = field(default_factory=dict)

    def __str__(self) -> str:
        what = (
            f"{self.versions} versions from {self.updates} kept updates ({human_bytes(self.bytes)})"
        )
        if not self.other_bytes:
            where = f", though the run was made on {self.elsewhere}" if self.elsewhere else ""
            return f"replayed {what}: byte for byte the same as in the run{where}"
        return (
            f"replayed {what}: {len(self.other_bytes)} versions are not byte for byte the same as "
            f"in the run. The first is version {self.other_bytes[0]}. This is normal, because the "
            f"run was made on another kind of machine ({self.elsewhere}; here: "
            f"{numeric_platform()}). For {len(self.apart)} of these versions, the run's weights "
            "are still stored: the replayed weights differ from them by at most "
            f"{max(self.apart.values(), default=0.0):.1e}"
        )


def replay(ledger: LedgerReader) -> ReplayResult:
    """Recompute all versions of the run from the stored updates. Raises: UserError if the run
    stored no updates.
    """
    experiment = ledger.experiment
    if experiment.secure_aggregation is not None:
        raise UserError(
            f"{ledger.folder} contains a run with [secure_aggregation]: its updates were masked, "
            "so they cannot be replayed. To check only the run's record, run fluffle verify "
            "without --replay"
        )
    if not experiment.aggregation.keep_updates:
        raise UserError(
            f"{ledger.folder} has no updates to replay. A run stores its updates only if "
            "it starts with aggregation.keep_updates = true"
        )
    refuse_retired_formula(ledger, experiment)
    refuse_two_rules(ledger, experiment)
    _refuse_two_strategies(ledger, experiment)
    done = ReplayResult()
    made_on = json.loads(ledger.meta["arithmetic"])
    if made_on != [numeric_platform()]:
        done.elsewhere = " and ".join(made_on)
    code = ledger.folder / CODE
    # The run's own disk may be read-only, or a running aggregator may need its space.
    disk = Disk(Path(tempfile.gettempdir()))
    try:
        with imported_from(code.absolute(), files_of([experiment.aggregation.strategy], code)):
            strategy = make_strategy(experiment, code, is_legacy_record(ledger.meta), disk)
            strategy = with_privacy(strategy, experiment, *noise_of(ledger.meta, again=True))
            _replay(ledger, experiment, strategy, done)
    except ReplayMismatch as wrong:
        done.problem = str(wrong) + lost_writes_note(ledger.meta, experiment)
    return done


def _refuse_two_strategies(ledger: LedgerReader, experiment: Experiment) -> None:
    """Raises: UserError if the user has changed the strategy's code during the run."""
    files = files_of([experiment.aggregation.strategy], ledger.folder / CODE)
    stages = stages_of(ledger.folder, ledger.meta)
    for stage, following in pairwise(stages):
        if name := changed_file(stage, files):
            raise UserError(
                f"{name} was changed after version {following.since_version} or later, so one "
                "strategy cannot recompute all versions. Verify the run without --replay."
            )


def _replay(
    ledger: LedgerReader, experiment: Experiment, strategy: Strategy, done: ReplayResult
) -> None:
    state: State = {}
    facts = ledger.optional_facts()
    departures = ledger.departures()
    versions = ledger.query(
        "SELECT version, weights_sha256, file, elapsed_s FROM versions ORDER BY version"
    )
    for version, sha256, file, elapsed_s in versions:
        updates = _updates(ledger, done, facts, "u.version = ?", version)
        if version == 0:
            state = ledger.store.read(file)
            first = None
            for update, _ in updates:
                first = strategy.init(_copied(update.tensors))
                _compare(ledger, done, version, sha256, file, model_of(first))
            if not is_built_in(experiment):  # the file lacks what init has put into the cache
                first = first or strategy.init(_copied(_first_weights(state)))
                state |= {key: array for key, array in first.items() if key not in state}
        else:
            state = _accept_updates(strategy, state, updates, experiment)
            state = without_sites(state, departures.get(version - 1, ()))
            state = with_evaluations(strategy, state, ledger.heard(version))
            state = step_at(strategy, state, elapsed_s)
        _compare(ledger, done, version, sha256, file, model_of(state))
        if version > 0:
            done.versions += 1
    buffer_file = ledger.meta.get("buffer_file")
    if versions and buffer_file and not ledger.has_moved_on():
        updates = _updates(ledger, done, facts, "u.disposition = 'buffered'")
        state = _accept_updates(strategy, state, updates, experiment)
        sums = {k: a for k, a in state.items() if k.startswith("buffer/")}
        saved = {k: a for k, a in ledger.store.read(buffer_file).items() if k.startswith("buffer/")}
        saved |= read_entries(ledger.store, ledger.cache_rows(OPEN), done.versions, on_disk=True)
        same = _hashes(sums) == _hashes(saved)
        if not same and not (done.elsewhere and _distance(sums, saved) <= TOLERANCE):
            raise ReplayMismatch(
                f"the sums in the open buffer differ from the sums of its updates: {buffer_file}"
            )


def _copied(tensors: Tensors) -> Tensors:
    return {key: array.copy() for key, array in tensors.items()}


def _first_weights(state: State) -> Tensors:
    """Returns the weights from which clients have trained at version 0."""
    sent = {k.removeprefix(SENT_STATE): a for k, a in state.items() if k.startswith(SENT_STATE)}
    return sent or model_of(state)


def _hashes(tensors: Tensors) -> dict[str, str]:
    hashes = {}
    for key, array in tensors.items():
        hashes[key] = tensors_sha256({key: array})
        release_pages([array])
    return hashes


def _accept_updates(
    strategy: Strategy,
    state: State,
    updates: Iterator[tuple[ClientUpdate, int]],
    experiment: Experiment,
) -> State:
    """Returns the state after these updates were added, in order of arrival or in client order."""
    order = updates
    if experiment.aggregation.deterministic:
        order = iter(sorted(updates, key=lambda pair: client_order(pair[0].client)))
    model = model_of(state)
    expected = update_spec(strategy, model)
    steps = experiment.update_steps
    any_extras = takes_any_extras(strategy, experiment)
    for update, staleness in order:
        wanted = with_extras(expected, update, steps) if any_extras else expected
        sent, reason = restore_update(update, steps, wanted)
        if reason is not None:
            raise ReplayMismatch(f"update {update.update_id} cannot be aggregated: {reason}")
        if experiment.participation.lora_ranks:
            sent = pad_to_full_rank(sent, model)
        state = strategy.accept(state, sent, staleness)
    return state


def _updates(
    ledger: LedgerReader,
    done: ReplayResult,
    facts: Mapping[str, Mapping[str, Any]],
    where: str,
    *parameters: object,
) -> Iterator[tuple[ClientUpdate, int]]:
    """The archived updates of a buffer with their staleness. Only one update is in memory at a
    time. facts: the optional facts of each update, which are not in its archived body.
    """
    rows = ledger.query(
        "SELECT u.update_id, u.client, u.turn, u.base_version, u.examples, u.staleness,"
        " k.segment, k.start, k.bytes, k.sha256 FROM updates u LEFT JOIN kept k USING (update_id)"
        f" WHERE {where} ORDER BY u.position",
        *parameters,
    )
    for update_id, client, turn, base_version, examples, staleness, *place in rows:
        if place[0] is None:
            raise ReplayMismatch(f"update {update_id} was not archived")
        body = read_archived_update(ledger.folder, ArchiveLocation(*place))
        if body is None:
            raise ReplayMismatch(
                f"update {update_id} is missing or damaged in {place[0]} at byte {place[1]}"
            )
        try:
            update = decode(body)
        except DecodeError as error:
            raise ReplayMismatch(f"update {update_id} cannot be decoded: {error}") from error
        if not isinstance(update, ClientUpdate):
            raise ReplayMismatch(
                f"the archive has a message of type {update.type} instead of update {update_id}"
            )
        says = (update.update_id, update.client, update.turn, update.base_version, update.examples)
        if says != (update_id, client, turn, base_version, examples):
            raise ReplayMismatch(
                f"update {update_id} was archived as {says}, but the ledger describes it in "
                "another way"
            )
        if turn > 0:  # turn 0 has sent the weights of version 0
            done.updates += 1
        done.bytes += len(body)
        yield update.model_copy(update=facts.get(update_id)), staleness


def _compare(
    ledger: LedgerReader, done: ReplayResult, version: int, sha256: str, file: str, model: Tensors
) -> None:
    """Compare a version with its record. Raises: ``ReplayMismatch`` if there is a difference that
    is not allowed.
    """
    found = tensors_sha256(model)
    if found == sha256:
        return
    if not done.elsewhere:
        raise ReplayMismatch(
            f"the replayed weights of version {version} have the hash {found[:16]}…, but the "
            f"ledger has the hash {sha256[:16]}…"
        )
    done.other_bytes.append(version)
    if ledger.store.intact(file):
        apart = _distance(model, model_of(ledger.store.read(file)))
        done.apart[version] = apart
        if not apart <= TOLERANCE:
            raise ReplayMismatch(
                f"the replayed weights of version {version} differ from the recorded weights by "
                f"{apart:.1e}, but at most {TOLERANCE:.0e} is allowed"
            )


def _distance(a: Tensors, b: Tensors) -> float:
    """Returns the largest difference, relative to its tensor's largest value; infinite if shapes
    differ.
    """
    if spec(a) != spec(b):
        return float("inf")
    return max((_relative_difference(a[key], b[key]) for key in a if a[key].size), default=0.0)


def _relative_difference(a: Array, b: Array) -> float:
    left = np.asarray(a, np.float64)
    right = np.asarray(b, np.float64)
    difference = float(np.abs(left - right).max())
    scale = float(np.abs(right).max())
    release_pages([a, b])
    return difference / scale if scale else difference
