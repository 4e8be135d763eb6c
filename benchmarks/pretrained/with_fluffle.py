"""Trains the clients in a run of Fluffle, with a slot for each core."""

import tempfile

from workload import BATCH, CLIENTS, RATE, ROUNDS, examples, network, report

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger

with tempfile.TemporaryDirectory() as folder:
    run = fl.run(
        task=fl.keras_task(network(), train=examples(0, CLIENTS), test=examples(0)),
        weights={"send": ["*lora*", "pooled_dense/*", "logits/*"]},
        clients=CLIENTS, partition="contiguous", strategy="fedavg", mode="cohort", quorum=CLIENTS,
        versions=ROUNDS, epochs=1, batch_size=BATCH, optimizer="adam", learning_rate=RATE,
        out=f"{folder}/run", progress=False,
        **{"evaluation.every_updates": 0, "task.validation": 0, "aggregation.deadline_s": 3600.0},
    )  # fmt: skip
    with open_ledger(run.folder) as ledger:
        made = ledger.query(
            "SELECT made_at, AVG(json_extract(metrics, '$.loss')) FROM versions"
            " JOIN updates USING (version) WHERE version GROUP BY version"
        )
report([end for end, _ in made], [loss for _, loss in made])
