"""The job as a Flower app, for a SuperLink and four SuperNodes."""

import time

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
    site = int(context.node_config["partition-id"])
    version = message.content["config"]["server-round"] - 1
    weights, examples = workload.train(as_weights(message.content["arrays"]), site, version)
    metrics = MetricRecord({"num-examples": examples})
    return Message(RecordDict({"arrays": as_record(weights), "metrics": metrics}), reply_to=message)


def publish(number, record):
    workload.publish(number, as_weights(record))


@server.main()
def main(grid, context):
    while len([*grid.get_node_ids()]) < workload.SITES:
        time.sleep(1)
    workload.wait_for_start()
    first = as_record(workload.first_weights())
    FedAvg(fraction_evaluate=0.0).start(grid, first, workload.ROUNDS, evaluate_fn=publish)
