"""Release 0.4.0 did not apply the defaults of a ``language_task`` in a file."""

from __future__ import annotations

from pathlib import Path


def began_without_defaults(out: str | Path | None) -> bool:
    """Returns whether release 0.4.0, or an aggregator alone, has begun this run or sweep."""
    from fluffle.aggregator.ledger.provenance import PROVENANCE, stages_of
    from fluffle.worker.language.earlier import INPUTS

    files = [*Path(out).glob(PROVENANCE), *Path(out).glob(f"*/{PROVENANCE}")] if out else []
    firsts = (stage for file in files for stage in stages_of(file.parent, {})[:1])
    return any(getattr(stage.data.of_model, "inputs", None) != INPUTS for stage in firsts)
