"""Says in sentences what a site's privacy budgets cover, and how much of them is used."""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence

from fluffle.schemas import UserError
from fluffle.schemas.privacy_accounting import epsilon_of
from fluffle.schemas.study.proposals import Study
from fluffle.site.policy.rules import PatientPrivacy, SitePolicy
from fluffle.site.studies.account_file import AccountFile, is_update
from fluffle.site.studies.approved_plan import plan_of_study
from fluffle.site.studies.patient_account import PatientAccount
from fluffle.worker.files.reading_summary import format_count

_MOST_TRAININGS = 10**9
_USUAL_DELTA = 1e-5
_OTHER_FOLDERS = (
    "If another folder has trained on the same patients, now or earlier, its epsilon is missing: "
    "name it as account in site.toml, or run fluffle site account with --add."
)
NEW_ACCOUNT = f"The patients' account of this folder begins at epsilon 0. {_OTHER_FOLDERS}"


def covered_trainings(study: Study, policy: SitePolicy, rho: float, account: PatientAccount) -> str:
    """Says how many more trainings of this study the policy's budgets cover. It must have one.

    rho: what the site has used of ``[privacy]``.
    """
    try:
        plan = plan_of_study(study, "site", 0)
        if objection := policy.objection_to(plan):
            return f"The privacy budget covers no training of this study: {objection}."
        counts = []
        if of_site := policy.privacy:
            cost = policy.cost_of(plan)
            counts.append(_most(lambda n: policy.epsilon_of(rho + n * cost), of_site.epsilon))
        if of_patients := policy.dp_sgd:
            delta = of_patients.delta
            counts.append(
                _most(lambda n: account.epsilon_after(plan, n, delta), of_patients.epsilon)
            )
        new = f" {NEW_ACCOUNT}" if of_patients and not account.releases() else ""
    except UserError as error:
        return f"It is not known how many trainings the privacy budget covers: {error}"
    of_run = f" One run has up to {plan.dp_sgd.trainings:,}." if plan.dp_sgd else ""
    return (
        f"What is left of the privacy budget covers {format_count(min(counts), 'training')} of "
        f"this study.{of_run}{new}"
    )


def _most(epsilon_after: Callable[[int], float], budget: float) -> int:
    return bisect_left(range(1, _MOST_TRAININGS), True, key=lambda n: epsilon_after(n) > budget)


def site_budget_lines(policy: SitePolicy, rho: float, rho_of_study: float) -> Iterator[str]:
    """Yields the use of the policy's ``[privacy]``, which protects all of the site's data."""
    if policy.privacy is None:
        return
    yield (
        f"epsilon {policy.epsilon_of(rho):.3g} of {policy.privacy.epsilon:g} is used by all "
        f"studies, at delta {policy.privacy.delta:g}. This study's updates alone have epsilon "
        f"{policy.epsilon_of(rho_of_study):.3g}. The budget does not cover metrics and statistics."
    )
    yield (
        "The organiser's epsilon differs, because it is for one run, relies on the noise of the "
        "aggregator or of other sites, and compares with updates of zeros instead of any other "
        "data."
    )


def patient_account_lines(
    policy: SitePolicy, of_site: PatientAccount, of_study: PatientAccount, others: Sequence[str]
) -> Iterator[str]:
    """Yields the epsilons of DP-SGD. others: the other messages that have left for the study."""
    runs = of_study.runs
    if runs:
        last = next(reversed(runs))
        delta = runs[last].delta
        yield (
            f"This study has epsilon {epsilon_of(of_study.releases(), delta):.3g} for each "
            f"{_unit(of_study)} at delta {delta:g}, from {format_count(len(runs), 'run')}. The "
            f"last run, {last}, has epsilon {epsilon_of(runs[last].releases, delta):.3g}, from "
            f"{format_count(runs[last].trainings, 'update')}."
        )
        yield (
            "The organiser reads the same numbers for this site, or smaller ones if an update has "
            "left the site and has not reached the run."
        )
    if budget := policy.dp_sgd:
        yield from _total(budget, of_site)
    if runs or budget:
        plain = format_count(of_site.unprotected, "update")
        uncovered = [*others, "whether and when the site has answered"]
        uncovered += (
            [f"{plain} that the site has sent without DP-SGD"] if of_site.unprotected else []
        )
        yield f"These epsilons do not cover: {'; '.join(uncovered)}."


def whole_account_lines(policy: SitePolicy, file: AccountFile) -> Iterator[str]:
    """Yields the sum of an account that has been read. Raises: UserError if a part is damaged."""
    if file.damage:
        raise UserError(file.damage)
    account = PatientAccount()
    for line in file.lines.values():
        account.add(line, is_own=False)
    updates = sum(map(is_update, file.lines.values()))
    yield (
        f"The account has {format_count(updates, 'update')}, of which "
        f"{account.unprotected:,} have left without DP-SGD."
    )
    yield from _total(policy.dp_sgd, account)


def _total(budget: PatientPrivacy | None, account: PatientAccount) -> Iterator[str]:
    delta = budget.delta if budget else _USUAL_DELTA
    limit = f" of {budget.epsilon:g}" if budget else ""
    yield (
        f"All studies and federations of the site have used epsilon "
        f"{epsilon_of(account.releases(), delta):.3g}{limit} for each {_unit(account)}, at delta "
        f"{delta:g}."
    )
    yield _OTHER_FOLDERS


def _unit(account: PatientAccount) -> str:
    return "row (not patient)" if account.by_row else "patient"
