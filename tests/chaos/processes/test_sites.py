"""Real sites, their training processes and their aggregator are killed during SCAFFOLD."""

import os
import random
import time
from pathlib import Path

import numpy as np
import pytest

from fluffle.base.toml_text import to_toml
from tests.integration.processes import Start, Started, verified, version, wait_for_version
from tests.integration.three_sites import (
    FIRST,
    SITES,
    TASKS,
    TRAINING,
    check_mean_of_variates,
    start_site,
)
from tests.node import Node
from tests.site.training_process.harness import children

pytestmark = [pytest.mark.rabbitmq, pytest.mark.tensorflow, pytest.mark.slow]

FAULTS = int(os.environ.get("FLUFFLE_CHAOS_FAULTS", "2"))
SEED = int(os.environ.get("FLUFFLE_CHAOS_SEED", "1"))


@pytest.mark.timeout(600 + 60 * FAULTS)
def test_the_servers_variate_stays_the_mean_of_the_sites(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    # Given rounds in which the variates never settle, because of the noise
    tables = {
        "task": {"name": "tasks.py:Layers", "clients": 0},
        "participation": {"mode": "cohort", "residents": list(SITES), "identity": "none"},
        "training": TRAINING,
        "aggregation": {"strategy": "scaffold"},
        "update": [{"kind": "noise", "std": 0.1}],
        "evaluation": {"every_updates": 0},
    }
    file = tmp_path / "run.toml"
    file.write_text(to_toml(tables))
    (tmp_path / "tasks.py").write_text(TASKS)
    np.savez(tmp_path / "first.npz", **{"trainable/0": FIRST})
    out = tmp_path / "out"
    where = ("--broker", rabbitmq.url, "--federation", federation)

    def begin(name: str, versions: int = 10**6) -> Started:
        if name in SITES:
            return start_site(start, tmp_path, name, "Layers", *where)
        limit = ("--set", f"experiment.versions={versions}")
        return start(name, file, "--out", out, "--initial", tmp_path / "first.npz", *limit, *where)

    running = {name: begin(name) for name in ("aggregator", *SITES)}
    # When a site is killed, every second time with the aggregator, and at last the aggregator alone
    # Before each of these faults, a training process is killed
    killed_children = 0
    rng = random.Random(SEED)
    for fault in range(FAULTS + 1):
        wait_for_version(out, version(out) + 3, *running.values())
        time.sleep(rng.uniform(0, 0.1))
        for child in children(running[rng.choice(SITES)].process.pid):
            child.kill()
            killed_children += 1
        wait_for_version(out, version(out) + 2, *running.values())
        is_last = fault == FAULTS
        victims = ["aggregator"] if is_last else [rng.choice(SITES), "aggregator"][: 1 + fault % 2]
        for name in victims:
            running[name].kill()
        for name in victims:
            running[name].wait()
            running[name] = begin(name, version(out) + 3) if is_last else begin(name)
    # Then
    assert killed_children
    assert running["aggregator"].wait() == 0, running["aggregator"].output
    verified(start, out)
    check_mean_of_variates(out, tmp_path / "states")
