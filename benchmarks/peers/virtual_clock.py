"""Fluffle's simulation: what ``fluffle run FILE --clock virtual --slots CORES`` does.

python benchmarks/peers/virtual_clock.py FILE CORES UPDATES [VARIANT …]

The variants are the keys of ``VARIANTS``.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger

CORES = int(sys.argv[2])
UPDATES = int(sys.argv[3])
BUFFER = 10
VARIANTS = {
    "processes": {"workers": CORES, "slots": 0},
    "jax": {"engine": "jax", "lanes": 25},
    "own-code": {"task": "own_code.py:OwnCode", "code": Path(__file__).parent},
    "torch": {"task": "own_code.py:Network", "code": Path(__file__).parent},
    "fedbuff": {
        "participation": {"mode": "concurrent", "concurrency": 100, "sampling_rate": None},
        "aggregation": {"strategy": "fedbuff", "quorum": BUFFER},
        "versions": UPDATES // BUFFER,
    },
}

_, cohort, *_ = json.loads(Path(os.environ["PEERS_WORKLOAD"], "settings.json").read_text())
settings = {"slots": CORES, "versions": UPDATES // cohort, "evaluation.every_updates": 0}
for variant in sys.argv[4:]:
    settings |= VARIANTS[variant]
with tempfile.TemporaryDirectory() as folder:
    run = fl.run(sys.argv[1], out=f"{folder}/run", clock="virtual", progress=False, **settings)
    with open_ledger(run.folder) as ledger:
        made = ledger.query(
            "SELECT made_at, v.updates, AVG(json_extract(metrics, '$.loss')) FROM versions v"
            " JOIN updates USING (version) WHERE version GROUP BY version"
        )
warm = made[len(made) // 10 :]  # the bare engine is warmed up for as long
rate = sum(updates for _, updates, _ in warm[1:]) / (warm[-1][0] - warm[0][0])
print(rate, made[0][2], made[-1][2], sep=", ")
