"""Warns at the start of a simulation if the disk may become too small for it.

It is only an estimate, so it refuses no run: a run may end early, clients' states may differ in
size, and a run goes on without a checkpoint that does not fit.
"""

import logging
import os
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.disk_space import models_in_version
from fluffle.aggregator.ledger.weights_store import WEIGHTS
from fluffle.aggregator.strategies.base import unwrap_strategy
from fluffle.aggregator.strategies.methods.balanced.cache_space import LESS_SPACE
from fluffle.aggregator.strategies.methods.balanced.strategy import has_delta_cache
from fluffle.aggregator.strategies.methods.ca2fl import Ca2fl
from fluffle.base.hard_links import link
from fluffle.base.sizes import human_bytes
from fluffle.simulation.checkpoints import CHECKPOINT
from fluffle.simulation.events import EVENTS
from fluffle.worker.services.client_state_store import MEMORY_BYTES, ClientStates
from fluffle.worker.services.turn_answers import payload_bytes

_log = logging.getLogger(__name__)

#: Besides the versions that a run keeps: the best one, the open buffer's sums, and new files.
_FURTHER_MODELS = 6


@dataclass(frozen=True, slots=True)
class _Needs:
    """How many bytes the parts of a run may reach, each stored once."""

    #: The versions, and the strategy's arrays for each client.
    weights: int
    states: int
    #: The models and updates in flight, which only a checkpoint stores.
    in_flight: int


def check_disk_space(coordinator: Coordinator, folder: Path, states: ClientStates) -> bool:
    """Log how much disk space the run may need, if less is free. Returns False if this is not
    known yet: only version 0 shows the size of the model, and only a training that of a state.
    """
    run_id = coordinator.run.run_id
    first = states.clients(run_id)[:1]
    if not coordinator.buffer.model or (coordinator.plan.keeps_state and not first):
        return False
    state = states.newest(run_id, first[0]) if first else None
    with suppress(OSError):  # a file system may not tell its size
        remedy = "choose another --out"
        if has_delta_cache(coordinator.buffer.state):
            remedy += f". {LESS_SPACE}"
        needs = _needs(coordinator, payload_bytes(state or {}))
        _compare(needs, folder, states.folder / run_id, remedy)
    return True


def _needs(coordinator: Coordinator, state_bytes: int) -> _Needs:
    experiment = coordinator.experiment
    model = payload_bytes(coordinator.buffer.model)
    training = experiment.concurrency
    versions = experiment.experiment.versions
    clients = min(experiment.task.clients, versions * experiment.quorum + training)
    strategy, _, _ = coordinator.plugins
    caches = has_delta_cache(coordinator.buffer.state) or isinstance(
        unwrap_strategy(strategy), Ca2fl
    )
    kept = min(experiment.aggregation.keep_versions, versions)
    models = models_in_version(experiment) * (kept + _FURTHER_MODELS)
    # Slow clients still train on old versions.
    bases = min(training, 3 * training // experiment.quorum)
    return _Needs(
        weights=model * (models + clients * caches),
        states=state_bytes * (clients + experiment.quorum),
        in_flight=model * (bases + experiment.quorum * caches),
    )


def _compare(needs: _Needs, folder: Path, of_states: Path, remedy: str) -> None:
    """of_states: the folder of the run's states, which may be on another disk."""
    # A checkpoint keeps the files that the run has replaced since, and is deleted only when the
    # next one is complete. Without hard links, that one is a third copy.
    copies = 2 if _has_links(folder) else 3
    needed = copies * needs.weights + 2 * needs.in_flight
    used = [folder / WEIGHTS, folder / CHECKPOINT]
    if _existing(of_states).stat().st_dev == folder.stat().st_dev:
        needed += copies * needs.states
        used.append(of_states)
    else:
        needed += 2 * needs.states
        in_files = needs.states - MEMORY_BYTES - _size([of_states])
        _warn_if_short(in_files, _existing(of_states), "set TMPDIR to a folder on a larger disk")
    _warn_if_short(needed - _size(used), folder, remedy)


def _warn_if_short(needed: int, folder: Path, remedy: str) -> None:
    free = shutil.disk_usage(folder).free
    if needed > free:
        _log.warning(
            f"This simulation and its checkpoints may need another {human_bytes(needed)} in "
            f"{folder}, but only {human_bytes(free)} are free. Free some space, or {remedy}."
        )


def _existing(folder: Path) -> Path:
    return next(path for path in (folder, *folder.absolute().parents) if path.exists())


def _has_links(folder: Path) -> bool:
    trial = folder / ".link"
    trial.unlink(missing_ok=True)
    try:
        return link(folder / EVENTS, trial)
    finally:
        trial.unlink(missing_ok=True)


def _size(folders: list[Path]) -> int:
    """Returns the size of all files in these folders. Hard links to one file count once."""
    found = [
        Path(root, name).stat()
        for folder in folders
        for root, _, names in os.walk(folder)
        for name in names
    ]
    return sum({(one.st_dev, one.st_ino): one.st_size for one in found}.values())
