"""The job on Flower's deprecated gRPC server.

python flower_grpc.py PORT [CLIENT]
"""

import os
import sys

import flwr
import workload

NAMES = [*workload.shapes(float(os.environ["DEPLOYMENT_MB"]))]


class Client(flwr.client.NumPyClient):
    def fit(self, parameters, config):
        number = int(sys.argv[2])
        weights = workload.train(dict(zip(NAMES, parameters, strict=True)), number)
        return [*weights.values()], workload.examples(number), {}


class Timed(flwr.server.strategy.FedAvg):
    def evaluate(self, server_round, parameters):
        if server_round > 0:
            workload.end_round()
        if server_round == workload.rounds():
            arrays = flwr.common.parameters_to_ndarrays(parameters)
            workload.end_run(dict(zip(NAMES, arrays, strict=True)))


link = {"server_address": f"127.0.0.1:{sys.argv[1]}", "grpc_max_message_length": 2**31 - 1}
if len(sys.argv) > 2:
    flwr.client.start_client(client=Client().to_client(), insecure=True, **link)
else:
    strategy = Timed(
        fraction_evaluate=0.0,
        min_fit_clients=workload.CLIENTS,
        min_available_clients=workload.CLIENTS,
        initial_parameters=flwr.common.ndarrays_to_parameters([*workload.first_weights().values()]),
    )
    config = flwr.server.ServerConfig(num_rounds=workload.rounds())
    flwr.server.start_server(config=config, strategy=strategy, **link)
