"""Leads from the metrics of other libraries to those of a task."""

from collections.abc import Collection

from fluffle.base.errors import closest_name

_SAME = (
    ("r2", "r2_score", "r_squared", "rsquared", "r^2", "r²"),
    ("rmse", "root_mean_squared_error"),
    ("mae", "mean_absolute_error"),
    ("auc", "roc_auc", "roc_auc_score", "auroc"),
)
_OF_THE_RUN = ("confusion", "classification_report")


def advice_for_metric(name: str, known: Collection[str]) -> str:
    """Returns what to use in place of an unknown name; "" if nothing is like it."""
    word = name.casefold()
    if word.startswith(_OF_THE_RUN):
        return (
            "a metric is one number. After the run, call run.confusion_matrix(), or give the "
            "results of run.predict to your own function."
        )
    same = (ours for names in _SAME if word in names for ours in names if ours in known)
    near = next(same, None) or closest_name(name, known)
    return f"did you mean {near!r}?" if near else ""
