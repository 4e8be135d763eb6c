"""Continues and replays runs that earlier releases began. ``schema`` migrates their tables."""

import logging
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from fluffle.aggregator.ledger.experiment_and_environment import read_environments
from fluffle.aggregator.ledger.orphan_files import RECORDED
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.strategies.extras import is_built_in
from fluffle.aggregator.strategies.methods.balanced.cache_space import CACHE_MB
from fluffle.aggregator.strategies.methods.balanced.earlier import (
    retired_formula,
    with_formula,
    without_retired,
)
from fluffle.aggregator.strategies.methods.balanced.strategy import BalancedParameters
from fluffle.aggregator.strategies.methods.paced import PacedParameters
from fluffle.plugins.code_files import hashes_of
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.earlier import BEGUN, began_before_0_9
from fluffle.schemas.metadata.provenance import (
    FIRST_RELEASE,
    SECOND_RELEASE,
    DataDescription,
    ProvenanceStage,
)
from fluffle.schemas.tables.aggregation import DEADLINE_S, WHOLE_ROUNDS, AggregationTable, own_keys
from fluffle.schemas.tables.device_tables import is_path
from fluffle.schemas.tables.dp_sgd import DpSgdTable

_log = logging.getLogger(__name__)

#: Keys of [aggregation] that ``fluffle.schemas.earlier`` adds to the stored experiments of earlier
#: releases.
_RULES = ("averages", "byzantine_updates")
#: Up to 0.9.0, some runs that named no strategy got one of these.
_EARLIER_DEFAULTS = ("fedbuff", "paced")
#: The keys of ``meta`` for a run that has left a retired formula: the ``formula_label``
#: until then, and the first version of today's formula.
FIRST_FORMULA = "first_formula"
FORMULA_SINCE = "formula_since"


def aggregation_as_begun(
    experiment: Experiment, stored: Experiment, is_earlier: bool
) -> AggregationTable:
    """Returns the experiment's ``[aggregation]`` with the defaults with which ``stored`` began."""
    table = experiment.aggregation
    before = stored.aggregation
    if table.deadline_s is None and before.deadline_s == DEADLINE_S:
        table = table.model_copy(update={"deadline_s": DEADLINE_S})
    if stored.experiment.name == "mnist" and (before.quorum, table.quorum) == (3, None):
        table = table.model_copy(update={"quorum": 3})  # as in the built-in file up to 0.9.0
    if before.strategy in _EARLIER_DEFAULTS and "strategy" not in table.model_fields_set:
        # The experiment has lost the keys that today's default lacks.
        lost = {*own_keys(type(before))} - {"server_learning_rate"}
        given = table.model_dump(exclude_unset=True, include={*type(before).model_fields})
        keys = given | before.model_dump(include={"strategy", *lost})
        return type(before).model_validate(keys)
    if before.strategy != table.strategy:
        return table
    if isinstance(before, PacedParameters) and "formula" not in table.model_fields_set:
        table = table.model_copy(update={"formula": before.formula})
    had_default_limit = isinstance(before, BalancedParameters) and before.max_cache_mb == CACHE_MB
    if had_default_limit and "max_cache_mb" not in table.model_fields_set:
        table = table.model_copy(update={"max_cache_mb": CACHE_MB})  # as until 0.5.0
    for key in _RULES:
        value = getattr(before, key, None)
        if value is not None and getattr(table, key, None) is None:
            table = table.model_copy(update={key: value})
    if getattr(table, "averages", None) == "deltas" and getattr(before, "averages", None) is None:
        table = table.model_copy(update={"averages": None})  # the same rule
    return _as_built_in_earlier(table, stored) if is_earlier else table


def dp_sgd_as_begun(experiment: Experiment, stored: Experiment) -> DpSgdTable | None:
    """Returns the experiment's ``[dp_sgd]``, with the default of ``trainings`` that the formulas up
    to 5 had, if the noise of ``stored`` was chosen for it.
    """
    earlier = with_formula(experiment, WHOLE_ROUNDS - 1).planned_dp_sgd
    is_kept = stored.has_rounds and earlier == without_retired(stored).dp_sgd
    return earlier if is_kept else experiment.dp_sgd


def formula_label(experiment: Experiment, meta: Mapping[str, str]) -> str:
    """Returns the formulas that have made a run's versions; "" if its strategy has only one."""
    formula = str(getattr(experiment.aggregation, "formula", ""))
    if FORMULA_SINCE not in meta:
        return formula
    return f"{meta[FIRST_FORMULA]}, and {formula} from version {meta[FORMULA_SINCE]}"


def refuse_retired_formula(ledger: LedgerReader, experiment: Experiment) -> None:
    """Raises: UserError if a replay would need a formula that this release no longer has."""
    since = ledger.meta.get(FORMULA_SINCE)
    if formula := retired_formula(experiment) or ledger.meta.get(FIRST_FORMULA):
        versions = f"versions before version {since}" if since else "versions"
        raise UserError(
            f"the {versions} in {ledger.folder} cannot be recomputed: an earlier release made them "
            f"with formula {formula} of balanced, which this release no longer has. To check only "
            "the run's record, run fluffle verify without --replay"
        )


def _as_built_in_earlier(table: AggregationTable, stored: Experiment) -> AggregationTable:
    """Before 0.3.0, the built-in experiment "mnist" set the staleness, and "seed" averaged deltas.
    Returns the table without these changes of their files.
    """
    name = stored.experiment.name
    before = stored.aggregation
    was_polynomial = getattr(before, "staleness", None) == "polynomial"
    if name == "mnist" and was_polynomial and "staleness" not in table.model_fields_set:
        return table.model_copy(update={"staleness": "polynomial"})
    was_deltas = getattr(before, "averages", None) is None
    if name == "seed" and was_deltas and getattr(table, "averages", None):
        return table.model_copy(update={"averages": None})
    return table


def log_device_paths(experiment: Experiment, stored: Experiment) -> None:
    """The preview of 0.1.0 stored paths instead of the tables of ``[devices]``."""
    for key in ("trace", "hardware"):
        path = stored.devices and getattr(stored.devices, key)
        if path and is_path(path) and experiment.devices and getattr(experiment.devices, key):
            _log.info(
                f"an earlier release of Fluffle stored only the path of devices.{key} ({path}), "
                "not the contents of the file. The run continues with the present contents."
            )


def repeated_defaults(folder: Path) -> dict[str, str] | None:
    """Returns the ``BEGUN`` of the stopped simulation that a new run repeats, if there is one."""
    for file in folder.glob(f"{RECORDED}/*/{LEDGER}"):
        with closing(LedgerReader(file.parent)) as stopped:
            return {key: value for key, value in stopped.meta.items() if key in BEGUN}
    return None


def unrecorded_stage(folder: Path, code: Path, meta: dict[str, str]) -> ProvenanceStage:
    """0.1.0 and 0.2.0 stored no stages, but copies of strategies, selections and triggers."""
    copies = {file.name: file.read_bytes() for file in sorted(code.glob("*.py"))}
    return ProvenanceStage(
        code=hashes_of(copies), data=DataDescription(read_as=_release(folder, meta))
    )


def _release(folder: Path, meta: dict[str, str]) -> str | None:
    """Returns the earlier release that last trained this run; None for a later release."""
    environments = read_environments(folder)
    if not environments:
        # The preview of 0.1.0 stored no environment. A replica has none until it first leads.
        return None if "log" in meta else FIRST_RELEASE
    release = environments[-1].get("packages", {}).get("fluffle")
    return release if release in (FIRST_RELEASE, SECOND_RELEASE) else None


def log_unrecorded(data: DataDescription) -> None:
    """Log that a user's files cannot be compared with an ``unrecorded_stage``."""
    _log.info(
        "The folder has no complete record of this run's code and data, so changes cannot be "
        "noticed. The run continues with the present files."
    )
    if data.read_as == FIRST_RELEASE and not (data.files or data.parts):
        _log.warning(
            "Release %s began this run. If separate workers use Fluffle's readers without "
            'classes= and features=, add class_order="text" and, for tables, keep_index=True.',
            FIRST_RELEASE,
        )


def refuse_two_rules(ledger: LedgerReader, experiment: Experiment) -> None:
    """Raises: UserError if the run has versions of two kinds: first averages of weights (the
    preview of 0.1.0), then averages of deltas (0.1.0).

    Updates of the preview have empty ``norms``. This release always continues a run with the rule
    of the run's first versions.
    """
    table = experiment.aggregation
    concurrent = experiment.participation.mode == "concurrent"
    if table.strategy != "fedavg" or not concurrent or getattr(table, "averages", None):
        return
    of_updates = "updates WHERE disposition = 'counted' AND version > 0 AND norms"
    if ledger.count(f"{of_updates} = '{{}}'") and ledger.count(f"{of_updates} != '{{}}'"):
        raise UserError(
            f"the versions in {ledger.folder} cannot be recomputed: the preview of Fluffle 0.1.0 "
            "started this run and averaged weights, and a later release continued it and averaged "
            "deltas. To check only the run's record, run fluffle verify without --replay"
        )


def refuse_preview_noise(meta: Mapping[str, str]) -> None:
    """Raises: UserError if a replay would need the noise of the preview of 0.1.0."""
    if "noise_key" in meta:
        raise UserError(
            "the versions of this private run cannot be recomputed: the preview of Fluffle 0.1.0 "
            "started it, and generated the noise in another way. To check only the run's record, "
            "run fluffle verify without --replay"
        )


def lost_writes_note(meta: Mapping[str, str], experiment: Experiment) -> str:
    """Returns the end of a failed replay's line, if the run may be sound all the same."""
    is_early = began_before_0_9(meta)
    if not is_early or (is_built_in(experiment) and not experiment.aggregation.plateau_patience):
        return ""
    return (
        ". Releases before 0.8.0 lost some changes of a strategy's state, which a replay keeps. If "
        "one of them began this run, verify it without --replay"
    )


def with_split_rules(stage: ProvenanceStage) -> ProvenanceStage:
    """Releases up to 0.5.0 had the rules 1, and did not store this."""
    data = stage.data.model_copy(update={"split_rules": stage.data.split_rules or 1})
    return stage.model_copy(update={"data": data})
