"""Makes the plan of one run that a study allows, before any run has come."""

from typing import Any

from fluffle.schemas import Plan, UserError
from fluffle.schemas.study.proposals import Study
from fluffle.schemas.tables.secure_aggregation import SecureTable, scale_of
from fluffle.schemas.tables.task_and_partition import VALIDATORS
from fluffle.schemas.wire.protection import is_protection, parse_setting
from fluffle.site.studies.protection_text import (
    SCAFFOLD,
    STRATEGY,
    cases_of,
    may_send_variates,
    weakest,
)

UNREADABLE = "This release cannot read the study's settings. Install the organiser's release."


def terms_of_one_run(study: Study) -> dict[str, str]:
    """Returns the terms of one approved run, with the weakest protection.

    The study's settings have values for varied keys, too, but no person has approved those.
    """
    terms = study.fixed_terms
    for key in study.varies.keys() - {VALIDATORS}:
        cases = weakest(study, key) if is_protection(key) else cases_of(study, key)
        if text := next(iter(cases), None):
            terms[key] = text
    return terms | ({STRATEGY: SCAFFOLD} if may_send_variates(study) else {})


def plan_of_study(study: Study, site: str, seed: int) -> Plan:
    """Returns a plan with the approved settings."""
    tables: dict[str, Any] = {name: {} for name in ("task", "partition", "training", "evaluation")}
    try:
        for name, text in terms_of_one_run(study).items():
            *path, key = name.split(".", 2)
            table = tables
            for part in path:
                table = table.setdefault(part, {})
            table[key] = parse_setting(text)
        tables["task"]["name"] = study.task
        tables.pop("aggregation", None)  # it makes the strategy
        tables.pop("privacy", None)  # the aggregator applies it
        if masked := tables.pop("secure_aggregation", None):
            usual = SecureTable()
            rounding = {"max_value": usual.max_value, "scale": scale_of(usual, usual.min_clients)}
            tables["secure"] = {"max_weight": usual.max_weight, **rounding, **masked}
        return Plan.model_validate({**tables, "seed": seed, "sends": "delta", "residents": site})
    except ValueError, TypeError, AttributeError:
        raise UserError(UNREADABLE) from None
