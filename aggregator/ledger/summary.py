"""The summary of a run, from its ledger."""

import json
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fluffle.aggregator.ledger.experiment_and_environment import training_devices
from fluffle.aggregator.ledger.facts import totals
from fluffle.aggregator.ledger.facts.absent_clients import absent_clients
from fluffle.aggregator.ledger.facts.epsilon import privacy_of
from fluffle.aggregator.ledger.facts.failed_clients import failed_clients
from fluffle.aggregator.ledger.facts.lost_states import lost_states
from fluffle.aggregator.ledger.facts.personal_models import (
    keeps_layers,
    only_clients_have_models,
    summarise_own_models,
)
from fluffle.aggregator.ledger.facts.quality_decline import decline_of
from fluffle.aggregator.ledger.facts.result import lacks_test, lost_best
from fluffle.aggregator.ledger.facts.unusual_norms import is_unchanged, long_updates
from fluffle.aggregator.ledger.facts.version_sizes import incomplete_versions, small_versions
from fluffle.aggregator.ledger.facts.weight_imbalance import imbalance_of
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.view import (
    RunFacts,
    machine_facts,
    measured_on,
    open_ledger,
    read_run_facts,
)
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.schemas import Experiment, UserError

#: The file with the summary of a finished run under the virtual clock.
SUMMARY = "summary.json"


def summarise(ledger: LedgerReader) -> dict[str, Any]:
    """Returns the summary of a run. The caller must add ``peak_rss_mb``, the memory that the
    processes needed.

    ``updates_per_s`` is the mean from version 0 to the last version. ``train_fraction`` is the
    share of the slots' time that was used for training. It includes the trainings of all updates
    that arrived.
    """
    now = read_run_facts(ledger)
    newest = ledger.query(
        "SELECT weights_sha256, elapsed_s - (SELECT elapsed_s FROM versions WHERE version = 0)"
        " FROM versions ORDER BY version DESC LIMIT 1"
    )
    sha, since_first_s = newest[0] if newest else (None, 0.0)
    private = privacy_of(ledger)
    kept, kept_bytes = ledger.kept()
    elapsed_s = round(now.elapsed_s, 3)
    fraction = now.train_fraction
    failed = failed_clients(ledger)
    imbalance = imbalance_of(ledger)
    small = small_versions(ledger)
    lost = lost_states(ledger)
    return {
        "run_id": now.run_id,
        "status": now.status,
        "lapse": now.lapse,
        "detail": now.detail,
        "versions": max(0, now.version),
        "updates_counted": now.counted,
        "updates_rejected": now.rejected,
        "duplicates": now.duplicates,
        "dropouts": now.dropouts,
        "failures": now.failures,
        "failed_clients": [asdict(client) for client in failed],
        "absent_clients": [asdict(clients) for clients in absent_clients(ledger, failed)],
        "long_updates": long_updates(ledger),
        "unchanged": is_unchanged(ledger),
        "imbalance": asdict(imbalance) if imbalance else None,
        "small_versions": asdict(small) if small else None,
        "incomplete_versions": incomplete_versions(ledger),
        "lost_states": asdict(lost) if lost else None,
        **_result_facts(ledger, now),
        "wall_s": elapsed_s,
        "virtual_s": elapsed_s if now.virtual else None,
        "updates_per_s": round(now.counted / since_first_s, 3) if since_first_s else None,
        "train_fraction": None if fraction is None else round(fraction, 4),
        "trained_on": training_devices(ledger.folder),
        **machine_facts(ledger),
        "weights_sha256": sha,
        "bytes_up": now.bytes_up,
        "bytes_down": now.bytes_down,
        "traffic": {name: asdict(of_one) for name, of_one in totals.traffic(ledger).items()},
        "kept_updates": kept,
        "kept_bytes": kept_bytes,
        "epsilon": private and private["epsilon"],
        "privacy": private,
    }


def with_result(summary: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Returns an earlier summary with the present figures of the run's result, which may have been
    measured since.
    """
    with open_ledger(folder) as ledger:
        return summary | _result_facts(ledger, read_run_facts(ledger))


def _result_facts(ledger: LedgerReader, now: RunFacts) -> dict[str, Any]:
    decline = decline_of(ledger)
    return {
        "result_version": max(0, now.result_version),
        "accuracy": now.of_result.get("accuracy"),
        "loss": now.of_result.get("loss"),
        "metrics": now.of_model,
        "best_by": now.experiment.experiment.best_by,
        "measured_on": measured_on(ledger, now),
        "by_client": now.by_client or None,
        "personal": summarise_own_models(ledger, now.own_models),
        "keeps_weights": keeps_layers(now.experiment),
        "needs_client": only_clients_have_models(ledger),
        "evaluated_version": now.evaluated_version,
        "lacks_test": lacks_test(ledger),
        "lost_best": lost_best(ledger),
        "decline": asdict(decline) if decline else None,
    }


def empty_summary() -> dict[str, Any]:
    """Returns a summary for a run that was stopped before it had any version."""
    with TemporaryDirectory() as folder, closing(Ledger(Path(folder), durable=False)) as ledger:
        ledger.open_run(Experiment(), "", 0)
        return {**summarise(ledger), "run_id": None, "status": "stopped", "lapse": None}


def stored_summary(folder: Path) -> dict[str, Any] | None:
    """If the run used the virtual clock, returns the summary that was stored at the run's end.
    Returns None if no summary was stored.

    Raises: UserError if the file is damaged.
    """
    path = folder / SUMMARY
    try:
        found = json.loads(path.read_text(encoding="utf-8"))
        if not isinstance(found, dict) or "run_id" not in found:
            raise ValueError("the file contains no summary")
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise UserError(
            f"cannot read {path} ({error}): delete the file, and Fluffle will use the ledger "
            "instead"
        ) from None
    return with_result(found, folder)
