"""Checks which other settings ``[secure_aggregation]`` allows."""

from fluffle.schemas.settings import Settings
from fluffle.schemas.tables.aggregation import strategies
from fluffle.schemas.tables.secure_aggregation import ADDITIVE, COARSEST, STATED_EXAMPLES, run_scale


def check_secure(experiment: Settings) -> None:
    """Raises: ValueError if ``[secure_aggregation]`` does not fit the rest of the experiment."""
    table = experiment.secure_aggregation
    if table is None:
        return
    aggregation = experiment.aggregation
    name = experiment.aggregation.strategy
    able = [one for one, keys in strategies().items() if keys.linear]
    if name not in able:
        raise ValueError(
            f"secure_aggregation does not work with {name}. Choose a strategy that needs only the "
            f"sum of updates: {', '.join(able)}"
        )
    if experiment.privacy is not None:
        raise ValueError(
            "with [privacy], the aggregator limits the norm of each update, but with "
            "[secure_aggregation] the aggregator sees only the sum of all updates. Remove "
            "[privacy], and set [[update]] so that clients clip their updates and add noise"
        )
    if table.signing_keys is not None:
        if experiment.task.clients:
            raise ValueError(
                "secure_aggregation.signing_keys work only with sites, because simulated clients "
                "have no keys of their own: set task.clients = 0"
            )
        for name in experiment.residents:
            if name not in table.signing_keys:
                raise ValueError(
                    f"secure_aggregation.signing_keys has no key for the site {name}: to "
                    "print the key, run `fluffle site check` at the site"
                )
    for step in experiment.update or ():
        if step.kind not in ADDITIVE:
            raise ValueError(
                f"secure_aggregation adds up the updates, but the results of [[update]] "
                f"{step.kind} cannot be added up: use only {' and '.join(ADDITIVE)}"
            )
    needed = {
        "admission.norm_factor = 0, because the norm of an update is not visible": (
            experiment.admission.norm_factor != 0
        ),
        "aggregation.keep_updates = false, because masked updates cannot be replayed": (
            aggregation.keep_updates
        ),
        "aggregation.trigger = 'updates', because a sum has room for only a quorum of updates": (
            aggregation.trigger != "updates"
        ),
        (
            "the size of the largest client, because weighting = 'examples' rounds each weight "
            "relative to it: set admission.max_examples to that client's number of examples, and "
            "not much higher (at most a million)"
        ): (
            getattr(aggregation, "weighting", "uniform") == "examples"
            and experiment.counts_equally  # epsilon needs weights that are known in advance
            and experiment.admission.max_examples > STATED_EXAMPLES
        ),
        f"aggregation.quorum = {table.min_clients} or more, because the helper unmasks only sums "
        "of at least min_clients clients": (experiment.quorum < table.min_clients),
    }
    for what, missing in needed.items():
        if missing:
            raise ValueError(f"secure_aggregation needs {what}")
    if run_scale(table, experiment.largest_sum) * table.max_value < COARSEST:
        raise ValueError(
            "secure_aggregation cannot add up so many weighted values: choose a smaller "
            "secure_aggregation.max_weight or aggregation.quorum"
        )
