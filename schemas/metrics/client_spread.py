"""Differences between clients, for evaluations and summaries.

Fluffle reports the worst client, the worst tenth, the mean and the standard deviation, as in the
literature on fairness (q-FFL, Li et al., 2020, arXiv 1905.10497, section 4).
"""

import numpy as np
from numpy.typing import NDArray

#: The measures, each with the percentile that bounds the worst tenth.
MEASURES = {"accuracy": 10, "loss": 90}
#: The beginnings of metrics' names: about differences between clients, about the clients' own
#: models, and about a global model that is not the result.
CLIENT = "client_"
PERSONAL = "personal_"
GLOBAL = "global_"
#: What a run's metrics can describe, in the words of tables.
OF_GLOBAL = "global model"
OF_GLOBAL_BY_CLIENT = "global model by client"
OF_OWN = "own models"
OF_SITES = "mean of sites"


def spread(name: str, values: NDArray[np.float64], prefix: str = "") -> dict[str, float]:
    """Returns four numbers for a measure: the worst client's value, the limit of the worst tenth
    (the 10th or 90th percentile), the mean and the standard deviation.

    values: one value for each client.
    """
    percentile = MEASURES[name]
    worst = values.min() if percentile < 50 else values.max()
    return {
        f"{prefix}{name}_worst": float(worst),
        f"{prefix}{name}_p{percentile}": float(np.percentile(values, percentile)),
        f"{prefix}{name}_mean": float(values.mean()),
        f"{prefix}{name}_std": float(values.std()),
    }
