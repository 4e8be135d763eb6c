"""Trains the clients in Flower's simulation, with a Ray actor for each core.

By default, a client builds the model for each training. With the argument ``kept``,
each actor builds the model only once.
"""

import sys
import time
from functools import cache

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from workload import CLIENTS, EXAMPLES, ROUNDS, fit, network, report, trainable

server, client = ServerApp(), ClientApp()


@cache
def kept_network() -> object:
    return network()


@client.train()
def train_client(message: Message, context: Context) -> Message:
    import with_flower as app  # by name, because Ray sends a copy of this function each time

    model = app.kept_network() if message.content["config"]["kept"] else network()
    base = message.content["arrays"].to_numpy_ndarrays()
    weights, loss = fit(model, base, int(context.node_config["partition-id"]))
    metrics = MetricRecord({"num-examples": EXAMPLES, "loss": loss})
    content = RecordDict({"arrays": ArrayRecord(weights), "metrics": metrics})
    return Message(content, reply_to=message)


@server.main()
def lead(grid: Grid, _context: Context) -> None:
    ends: list[float] = []
    is_kept = "kept" in sys.argv
    result = FedAvg(fraction_evaluate=0, min_available_nodes=CLIENTS).start(
        grid,
        ArrayRecord(trainable(network())),
        num_rounds=ROUNDS if is_kept else 2,  # these rounds take much longer
        train_config=ConfigRecord({"kept": is_kept}),
        evaluate_fn=lambda number, _: ends.append(time.perf_counter()) if number else None,
    )
    report(ends, [metrics["loss"] for metrics in result.train_metrics_clientapp.values()])


if __name__ == "__main__":
    import with_flower as app  # by name, so that messages do not contain this file's objects

    resources = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}}
    run_simulation(app.server, app.client, CLIENTS, backend_config=resources)
