"""The limit: plain sockets, one sum, and one fsync of the model in each round.

python sockets.py PORT [CLIENT]
"""

import os
import socket
import sys

import numpy as np
import workload

BLOCK = 2**18


def fill(array: np.ndarray, link: socket.socket) -> None:
    """Receive all bytes of an array."""
    left = array.data.cast("B")
    while left:
        count = link.recv_into(left, len(left), socket.MSG_WAITALL)
        if not count:
            raise EOFError
        left = left[count:]


def client(address: tuple[str, int], number: int, model: np.ndarray) -> None:
    """Answer each model with the trained one."""
    with socket.create_connection(address) as link:
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.sendall(bytes([number]))
        for _ in range(workload.rounds()):
            fill(model, link)
            workload.train({"all": model}, number)
            link.sendall(model.data)


def server(address: tuple[str, int], model: np.ndarray) -> None:
    """Send the model, and replace it with the mean of the answers."""
    links: dict[int, socket.socket] = {}
    with socket.create_server(address) as listener:
        while len(links) < workload.CLIENTS:
            link, _ = listener.accept()
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if number := link.recv(1):  # measure.py connects once, and sends nothing
                links[number[0]] = link
    examples = sum(map(workload.examples, links))
    buffer = np.empty(BLOCK, np.float32)
    for _ in range(workload.rounds()):
        for link in links.values():
            link.sendall(model.data)
        model.fill(0)
        for sender, link in links.items():
            for start in range(0, model.size, BLOCK):
                total = model[start : start + BLOCK]
                block = buffer[: total.size]
                fill(block, link)
                block *= workload.examples(sender) / examples
                total += block
        with (workload.folder() / "model").open("wb") as file:
            file.write(model.data)
            file.flush()
            os.fsync(file.fileno())
        workload.end_round()


def main() -> None:
    weights = workload.first_weights()
    model = np.concatenate([array.reshape(-1) for array in weights.values()])
    start = 0
    for name, array in weights.items():
        weights[name] = model[start : start + array.size].reshape(array.shape)
        start += array.size
    address = "127.0.0.1", int(sys.argv[1])
    if len(sys.argv) > 2:
        client(address, int(sys.argv[2]), model)
    else:
        server(address, model)
        workload.end_run(weights)


if __name__ == "__main__":
    main()
