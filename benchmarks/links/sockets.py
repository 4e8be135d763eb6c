"""FedAvg over plain TCP: the shortest time for rounds with exact weights.

python sockets.py HOST PORT [SITE]
"""

import pickle
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import workload


def send(stream, value):
    pickle.dump(value, stream)
    stream.flush()


def turn(stream, weights):
    send(stream, weights)
    return pickle.load(stream)


def serve(address):
    server = socket.create_server(address)
    streams = [server.accept()[0].makefile("rwb") for _ in range(workload.SITES)]
    weights = workload.first_weights()
    workload.wait_for_start()
    for version in range(workload.ROUNDS):
        workload.publish(version, weights)
        with ThreadPoolExecutor(workload.SITES) as threads:
            updates = [*threads.map(turn, streams, [weights] * workload.SITES)]
        total = sum(examples for _, examples in updates)
        weights = {name: sum(new[name] * n for new, n in updates) / total for name in weights}


def take_part(address, site):
    stream = socket.create_connection(address).makefile("rwb")
    for version in range(workload.ROUNDS):
        send(stream, workload.train(pickle.load(stream), site, version))


if len(sys.argv) > 3:
    take_part((sys.argv[1], int(sys.argv[2])), int(sys.argv[3]))
else:
    serve((sys.argv[1], int(sys.argv[2])))
