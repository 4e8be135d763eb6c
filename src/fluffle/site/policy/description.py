"""Says in sentences what a policy lets leave a site."""

from collections.abc import Iterator
from decimal import Decimal

from fluffle.schemas.wire.auc_bins import MAX_BINS
from fluffle.schemas.wire.update_facts import HEALTH_COUNTS
from fluffle.site.policy.rules import AllowedNames, SitePolicy


def disclosure_lines(
    policy: SitePolicy, trains: bool = True, variates: bool = True
) -> Iterator[str]:
    """Yields a line for each kind of message, and for each limit.

    trains: False for a site that only validates. variates: whether a run may use SCAFFOLD.
    """
    if trains:
        yield from _of_trainings(policy, variates)
    yield from _of_measurements(policy, trains)
    if trains:
        yield from _of_statistics(policy)
    else:
        yield "updates, and statistics of training examples: none"
    yield from _of_patients(policy)
    yield from _of_work(policy)


def _of_trainings(policy: SitePolicy, variates: bool) -> Iterator[str]:
    weights = _names(policy.tensors, "weights")
    if budget := policy.dp_sgd:
        yield f"updates: {weights}, and a noisy count of the {budget.unit}s"
        yield f"  only from DP-SGD, until epsilon reaches {budget.epsilon:g} for each {budget.unit}"
    else:
        yield f"updates: {weights}, the exact number of examples, and times"
    yield f"  only from {policy.min_count} or more patients{', by this count' if budget else ''}"
    if policy.steps.clip_norm is not None:
        yield f"  only if clipped to a norm of {policy.steps.clip_norm:g} or less"
    if policy.steps.noise_std is not None:
        yield f"  only with noise of deviation {policy.steps.noise_std:g} or more"
    if policy.privacy is not None:
        yield f"  until epsilon reaches {policy.privacy.epsilon:g} for the whole site"
    if policy.helper is not None:
        yield f"  only masked for the helper {policy.helper.key}"
    if variates and policy.helper is None and not policy.objection_to_variates():
        yield "  in runs of SCAFFOLD, also a control variate, without clipping or noise"
    trained = policy.metrics or AllowedNames(may_leave=() if policy.privacy else ("*",))
    yield f"results of a training: {'none' if policy.dp_sgd else _names(trained, 'metrics')}"


def _of_measurements(policy: SitePolicy, trains: bool) -> Iterator[str]:
    results = "results on held-out examples" if trains else "results on all examples"
    if held_out := policy.evaluation:
        least = f"of {policy.min_held_out} or more patients"
        yield f"{results}: {_names(held_out, 'metrics')}, {least}"
        if held_out.min_per_auc_bin is not None and held_out.allows("auc"):
            yield (
                f"  for the AUC: the count, mean and deviation of scores in up to {MAX_BINS} bins "
                f"for each outcome, of {held_out.min_per_auc_bin} or more examples, without noise"
            )
        yield "assessments of chosen models, after a run: these results, and the number of examples"
        if held_out.intervals:
            yield "  for intervals: standard errors, and the exact numbers of patients and outcomes"
        if held_out.min_per_cell:
            yield "  for the calibration: sums of predicted risks and of their errors, with squares"
            yield (
                "  exact counts of right and wrong predictions at task.threshold, of missed "
                "lesions and of false findings, with sums of squares, if each count and its "
                f"remainder are of no patient or of {held_out.min_per_cell} or more"
            )
    else:
        yield f"{results}: none, and no assessments"
    numbers = policy.numbers
    yield (
        f"metrics: at most {numbers.per_message} at a time, with {numbers.digits} digits, up to "
        f"{Decimal(str(numbers.largest)).normalize():,f}"
    )


def _of_statistics(policy: SitePolicy) -> Iterator[str]:
    if allowed := policy.statistics:
        yield f"statistics: counts, means and deviations of {_names(allowed, 'columns')}"
        if allowed.category_names:
            columns = _names(AllowedNames(may_leave=allowed.category_names), "columns")
            yield f"  and the frequent words of {columns}"
        yield f"  with noise of {allowed.noise:g} examples; no count below {allowed.min_count}"
    else:
        yield "statistics: none"


def _of_patients(policy: SitePolicy) -> Iterator[str]:
    if allowed := policy.patient_table:
        yield "table of patients: the exact numbers of ALL patients, rows and rows left out"
        yield f"  counts, missing values, means and deviations of {_names(allowed, 'columns')}"
        yield (
            f"  without noise or privacy budget; a count of 1 to {allowed.min_count - 1} patients "
            "leaves only as this range"
        )
    else:
        yield "table of patients: none"


def _of_work(policy: SitePolicy) -> Iterator[str]:
    yield "errors: at most their kind; a text only if a person at the site releases it"
    pauses = ", and for how long the work has shown no progress"
    pauses = "" if policy.has_privacy_budget else pauses
    yield f"reports: that the site is at work, how far a transfer is{pauses}"
    if not policy.has_privacy_budget:
        counts = ", ".join(filter(policy.metric_leaves, HEALTH_COUNTS))
        yield (
            "  in an endless run without a study, also whether it can read its data, and when "
            f"they have changed{f'; its numbers of {counts}' if counts else ''}"
        )
    if policy.hours is not None:
        yield f"hours: only {policy.hours.open}"
    for key, limit in policy.traffic.model_dump(exclude_none=True).items():
        yield f"traffic: at most {limit:,} {key.replace('_', ' ')}"


def describe_isolation(sandbox: bool) -> str:
    """Returns one sentence about the isolation of a task's code."""
    if sandbox:
        return "The code runs in the sandbox: it has no network, and cannot see the site's folder."
    return (
        "The code runs WITHOUT the sandbox: it reaches the network and all files of the site's "
        "user, and so can get around the policy."
    )


def _names(allowed: AllowedNames, noun: str) -> str:
    if "*" in allowed.may_leave:
        return f"all {noun}"
    return f"the {noun} {', '.join(allowed.may_leave)}" if allowed.may_leave else f"no {noun}"
