"""Says in sentences what a site does for a study, how often, and what may vary between runs."""

from collections.abc import Iterator
from typing import Literal

from fluffle.base.toml_text import value_text
from fluffle.schemas.tables.task_and_partition import FOLD, NO_FOLD, VALIDATORS
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.approved_usage import Usage, Use
from fluffle.site.studies.protection_text import cases_of
from fluffle.site.studies.store import StoredStudy

Role = Literal["trains", "only validates", "trains and validates"]

ROLES: dict[Role, str] = {
    "trains": "The site trains the model on its patients, and measures it on those it holds out.",
    "only validates": (
        "The site only validates: it trains nothing. It measures the models that the organiser "
        "chooses on ALL its patients, and describes them if its policy has [patient_table]."
    ),
    "trains and validates": (
        "The site trains in some runs, and validates in others. It then measures the model that "
        "the organiser chooses on ALL its patients."
    ),
}
_NO_FOLD = value_text(NO_FOLD)
_FINAL_RUN = (
    "One run trains the final model on ALL patients of the site, and measures nothing. The "
    "organiser can repeat this run within the approved amounts."
)
_WORDS = {"update": "steps before an update leaves", VALIDATORS: "sites that validate in some runs"}


def role_of(kept: StoredStudy, site: str) -> Role:
    """Returns what the site has approved, or else what its next approval allows."""
    if kept.only_validates:
        return "only validates"
    return "trains and validates" if kept.study.lets_validate(site) else "trains"


def words_for(key: str) -> str:
    """Returns "learning rate" for ``training.learning_rate``."""
    return _WORDS.get(key) or key.rpartition(".")[2].replace("_", " ")


def varied_lines(kept: StoredStudy) -> Iterator[str]:
    """Yields the folds, and the values of each key in which runs may differ."""
    study = kept.study
    folds = study.fixed_terms.get("task.folds", "")
    held_out = cases_of(study, FOLD)
    if folds and held_out != [_NO_FOLD]:
        yield _folds(kept, folds)
    if _NO_FOLD in held_out and not kept.only_validates:
        yield _FINAL_RUN
    for key, variation in study.varies.items():
        if key != FOLD or not folds:
            yield f"{words_for(key)} ({key}): {variation}"


def _folds(kept: StoredStudy, count: str) -> str:
    varied = kept.study.varies.get(FOLD)
    if varied is not None:
        numbers = tuple(one for one in varied.values if one != _NO_FOLD)
        varied = varied.model_copy(update={"values": numbers})
    held_out = varied or kept.study.fixed_terms.get(FOLD, "0")
    if kept.only_validates:
        return f"The sites that train divide their patients into {count} folds. This site does not."
    divided = f"The site divides its patients into {count} folds"
    if varied is None:
        return f"{divided}, and every run holds out fold {held_out}."
    is_all = count == str(len(varied.values)) and varied.values == tuple(
        map(str, range(int(count)))
    )
    return (
        f"{divided}, and a run holds out {'one' if is_all else f'fold {held_out}'}. Over all "
        "folds, every patient is both trained on and measured."
    )


def limits_note(kept: StoredStudy) -> str:
    """Says that the next approval differs from what the organiser asks for; "" if it does not."""
    if kept.asked is None or kept.amounts() == kept.asked_amounts:
        return ""
    return (
        f"The organiser asks for {kept.asked_amounts}, but what the site has set in an earlier "
        "approval stays until a person changes it."
    )


def amount_lines(kept: StoredStudy, usage: Usage, policy: SitePolicy) -> Iterator[str]:
    """Yields how many results may leave."""
    if approval := kept.approval:
        limits: dict[Use, int | None] = {
            "trainings": approval.trainings,
            "evaluations": approval.evaluations,
        }
        for use, most in limits.items():
            limit = "no limit" if most is None else f"at most {most:,}"
            yield f"{use}: {limit}; {usage.of(approval, use):,} used"
    elif kept.amounts().trainings is None:
        yield "no limit, unless the approval sets one with --trainings"
    else:
        yield f"{kept.amounts()}, unless the approval sets others"
        yield from filter(None, [limits_note(kept)])
    yield "The amounts count over all runs together. An assessment counts as one evaluation."
    if kept.only_validates:
        return
    for budget in filter(None, (policy.privacy, policy.dp_sgd)):
        yield f"The privacy budget, epsilon {budget.epsilon:g}, counts over all runs, too."
    if not policy.has_privacy_budget:
        yield "A privacy budget would count over all runs, too, but the site's policy has none."
