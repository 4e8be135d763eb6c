"""The defaults with which an earlier release has begun a run."""

import json
from pathlib import Path


def began_without_defaults(out: str | Path | None) -> bool:
    """Returns whether release 0.4.0, or an aggregator alone, has begun this run or sweep."""
    from fluffle.aggregator.ledger.provenance import stages_of
    from fluffle.worker.language.earlier import INPUTS

    firsts = (stage for folder in _runs_in(out) for stage in stages_of(folder, {})[:1])
    return any(getattr(stage.data.of_model, "inputs", None) != INPUTS for stage in firsts)


def began_with_ten_clients(out: str | Path | None) -> bool:
    """Up to 0.10.0, only the first ten owners trained unless ``task.clients`` was set."""
    from fluffle.aggregator.ledger.view import read_run_meta

    stored = (read_run_meta(folder).get("experiment") for folder in _runs_in(out))
    return {json.loads(text)["task"]["clients"] for text in stored if text} == {10}


def defaults_as_begun(out: str | Path | None) -> dict[str, float]:
    """Up to 0.5.0, an adapter from a user's function got the learning rate of a whole model."""
    from fluffle.aggregator.ledger.provenance import stages_of
    from fluffle.aggregator.ledger.view import open_ledger
    from fluffle.worker.language.defaults import RATE_OF_ALL_WEIGHTS

    rates = set()
    for folder in _runs_in(out):
        if any(stage.data.split_rules == 1 for stage in stages_of(folder, {})):  # up to 0.5.0
            with open_ledger(folder) as ledger:
                rates.add(ledger.experiment.training.learning_rate)
    return {"training.learning_rate": RATE_OF_ALL_WEIGHTS} if rates == {RATE_OF_ALL_WEIGHTS} else {}


def _runs_in(out: str | Path | None) -> list[Path]:
    """Returns the folder of a stored run, or those of a sweep's runs."""
    from fluffle.aggregator.ledger.provenance import PROVENANCE

    files = [*Path(out).glob(PROVENANCE), *Path(out).glob(f"*/{PROVENANCE}")] if out else []
    return [file.parent for file in files]
