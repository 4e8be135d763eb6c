"""The job as a Flower app, for a SuperLink and four SuperNodes."""

import workload
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


def as_record(weights):
    return ArrayRecord({name: Array(array) for name, array in weights.items()})


def as_weights(record):
    return {name: array.numpy() for name, array in record.items()}


@client.train()
def train(message, context):
    number = int(context.node_config["partition-id"])
    weights = workload.train(as_weights(message.content["arrays"]), number)
    metrics = MetricRecord({"num-examples": workload.examples(number)})
    return Message(RecordDict({"arrays": as_record(weights), "metrics": metrics}), reply_to=message)


def note(server_round, _record):
    if server_round > 0:
        workload.end_round()


@server.main()
def main(grid, context):
    everybody = {"min_train_nodes": workload.CLIENTS, "min_available_nodes": workload.CLIENTS}
    strategy = FedAvg(fraction_evaluate=0.0, **everybody)
    first = as_record(workload.first_weights())
    result = strategy.start(grid, first, workload.rounds(), evaluate_fn=note)
    workload.end_run(as_weights(result.arrays))
