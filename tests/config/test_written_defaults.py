"""Writing down the default of a key, as `fluffle keys` prints it, changes nothing."""

import copy
import tomllib

import pytest

from fluffle.config.key_reference import sections
from fluffle.schemas import Experiment

RUNS = {
    "default": {},
    "cohorts": {"participation": {"mode": "cohort"}},
    "sampled": {"participation": {"concurrency": 4}},
    "sites": {"task": {"clients": 0}, "participation": {"residents": ["a", "b", "c"]}},
    "privacy": {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}},
    "masks": {"secure_aggregation": {}, "admission": {"norm_factor": 0}},
    "DP-SGD": {"dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0}},
    "devices": {"devices": {}, "weights": {}, "transfer": {}},
    "extend": {"aggregation": {"on_deadline": "extend"}},
}


def defaults():
    """Yields the strategy that a key needs or None, its table, its name and its default."""
    for section in sections():
        is_strategy = section.title.startswith("strategy") and "FILE" not in section.title
        table = "aggregation" if is_strategy else section.title[1:-1]
        for key in section.keys if table in Experiment.table_types() else ():
            if key.default not in ("", "required"):
                strategy = tomllib.loads(section.title)["strategy"] if is_strategy else None
                yield strategy, table, key.name, tomllib.loads(f"v = {key.default}")["v"]


@pytest.mark.parametrize("name", RUNS)
def test_an_experiment_stays_the_same(name):
    changed, tried = [], 0
    for strategy, table, key, default in defaults():
        tables = copy.deepcopy(RUNS[name])
        if strategy not in (None, "balanced"):
            tables.setdefault("aggregation", {})["strategy"] = strategy
        try:
            before = Experiment.model_validate(tables)
        except ValueError:  # this strategy does not fit the run
            continue
        if getattr(before, table) is None or key in tables.get(table, {}):
            continue
        tables.setdefault(table, {})[key] = default
        tried += 1
        if Experiment.model_validate(tables).model_dump() != before.model_dump():
            changed.append(f"{table}.{key}")
    assert tried > 40
    # [dp_sgd] has its own defaults for these keys, as their descriptions say.
    assert changed == (["training.optimizer", "training.learning_rate"] if name == "DP-SGD" else [])
