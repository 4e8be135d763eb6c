"""Says why no further version is possible, and what people can do about it."""

from fluffle.aggregator.coordinator.failed_trainings import required_updates
from fluffle.aggregator.coordinator.roster import Roster
from fluffle.schemas import Experiment
from fluffle.schemas.study.proposals import Refusal

#: A sentence names at most so many sites for each cause.
_NAMED = 10
CAUSES = {
    Refusal.BUDGET_SPENT: "privacy budget spent",
    Refusal.NOTHING_LEFT: "approved trainings used up",
    Refusal.STUDY_WITHDRAWN: "study withdrawn",
    Refusal.STUDY_REJECTED: "study rejected",
    Refusal.VALIDATES: "approved only for validation",
    Refusal.TRAININGS_DONE: "planned trainings done",
    Refusal.TOO_FEW_PATIENTS: "too few patients",
}
_APPROVE = "run fluffle site approve again"
_REMEDIES = {
    Refusal.BUDGET_SPENT: "raise the budget in policy.toml",
    Refusal.NOTHING_LEFT: f"{_APPROVE} with --trainings",
    Refusal.TOO_FEW_PATIENTS: "add patients, or lower min_count in policy.toml",
}


def why_too_few_sites(experiment: Experiment, roster: Roster) -> str:
    """Returns which sites have declined and why, and what they can do."""
    declined = roster.among("declined")
    causes = []
    remedies = []
    for refusal, cause in CAUSES.items():
        if sites := sorted(site for site, one in declined.items() if one.refusal is refusal):
            more = f" and {len(sites) - _NAMED} more" if len(sites) > _NAMED else ""
            names = ", ".join(sites[:_NAMED]) + more
            causes.append(f"{names} ({cause})")
            remedies.append(f"{names} to {_REMEDIES.get(refusal, _APPROVE)}")
    why = f"no further version can be made without {' or '.join(causes)}"
    if 0 < experiment.everybody - len(declined) < experiment.min_updates_without_failed:
        why += f", because a version needs {required_updates(experiment, without_failed=True)}"
    return f"{why}. Ask {', or '.join(remedies)}"


def why_fewer_versions(experiment: Experiment, roster: Roster, version: int) -> str:
    """Returns why a run with ``[dp_sgd]`` finishes before its last version."""
    planned = experiment.planned_dp_sgd
    assert planned is not None, "only these runs limit their clients' trainings"
    return (
        f"{version} of {experiment.experiment.versions} versions made, because "
        f"{len(roster.among('finished'))} of {experiment.everybody} clients have done all planned "
        f"trainings (dp_sgd.trainings = {planned.trainings})"
    )
