"""The settings with which an experiment fine-tunes a language model, unless it names others.

- ``batch_size`` is 8, and ``micro_batch_size`` is 4.
- ``learning_rate`` is 0.001 with an adapter, and otherwise 0.00005.
- ``steps`` is 10 if the average client has more than 10 batches. Otherwise a turn is one epoch.
- ``versions`` are enough for about three passes over the texts, but at least 10 and at most 100.
- ``deadline_s`` is 600, except for rounds.
- The partition is "natural" with ``client``, "dirichlet" with ``category``, and otherwise "iid".
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

from fluffle.schemas.tables.aggregation import DEFAULT
from fluffle.schemas.tables.task_and_partition import TaskTable
from fluffle.schemas.tables.training import USUAL_RATE

_BATCH = 8
#: The examples that go through the model at once.
_MICRO_BATCH = 4
#: The most steps of a turn, as in OpenFedLLM (arXiv 2402.06954).
_STEPS = 10
#: A run passes over the texts about so often, within the range of versions.
_PASSES = 3
_VERSIONS = (10, 100)
#: The quorum of most strategies. A version of the default is a whole round.
_QUORUM = 3
#: Fluffle's usual rate suits an adapter, but would destroy pretrained weights.
RATE_OF_ALL_WEIGHTS = 5e-5
#: On a processor, a turn takes longer than the usual deadline.
_DEADLINE_S = 600.0


def defaults_for(
    texts: int, has_adapter: Callable[[], bool], has_categories: bool, document: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns values by TABLE.KEY, for an experiment with these tables."""
    training = document.get("training", {})
    clients = _count(document["task"].get("clients"), TaskTable().clients)
    batch = _count(training.get("batch_size"), _BATCH)
    found: dict[str, Any] = {"training.batch_size": batch}
    if batch > _MICRO_BATCH:
        found["training.micro_batch_size"] = _MICRO_BATCH
    if "learning_rate" not in training and not has_adapter():
        found["training.learning_rate"] = RATE_OF_ALL_WEIGHTS
    elif "dp_sgd" in document:  # its own default was not chosen for pretrained models
        found["training.learning_rate"] = USUAL_RATE
    of_turn = texts / clients
    if of_turn > _STEPS * batch and not {"epochs", "algorithm"} & training.keys():
        found["training.steps"] = _STEPS
        of_turn = _STEPS * batch
    least, most = _VERSIONS
    versions = math.ceil(_PASSES * texts / (of_turn * _updates_in_version(document, clients)))
    found["experiment.versions"] = min(max(versions, least), most)
    found["partition.kind"] = "dirichlet" if has_categories else "iid"
    if str(document.get("participation", {}).get("mode")).lower() != "cohort":
        found["aggregation.deadline_s"] = _DEADLINE_S
    return found


def _updates_in_version(document: Mapping[str, Any], clients: int) -> int:
    aggregation = document.get("aggregation", {})
    in_round = _count(document.get("participation", {}).get("concurrency"), clients)
    usual = in_round if aggregation.get("strategy", DEFAULT) == DEFAULT else _QUORUM
    return min(clients, _count(aggregation.get("quorum"), usual))


def _count(given: Any, default: int) -> int:
    """The experiment's validation names a wrong value."""
    return given if isinstance(given, int) and given > 0 else default
