"""Measures only the broker: it transfers the same number of bytes in the same way, but no program
reads them.

    python benchmarks/load/bare.py URL SIZE VERSIONS PROCESSES WORKERS

The program sends a model through a fanout exchange to one queue for each worker. Each worker
answers with a confirmed message of the same size, on a quorum queue. When all answers have arrived
and are acked, the next model is sent. The program prints how many seconds each round took.
"""

import subprocess
import sys
import threading
import time

import pika

UPDATES, MODELS = "bare.updates", "bare.models"


def connect(url: str) -> pika.adapters.blocking_connection.BlockingChannel:
    """Returns a channel on a new connection."""
    parameters = pika.URLParameters(url)
    parameters.heartbeat = 0
    return pika.BlockingConnection(parameters).channel()


def lead(url: str, size: int, versions: int, processes: int, workers: int) -> None:
    """Send models, and wait for all answers."""
    channel = connect(url)
    channel.exchange_declare(MODELS, "fanout")
    channel.queue_declare(UPDATES, durable=True, arguments={"x-queue-type": "quorum"})
    each = [str(workers // processes)] * processes
    teams = [
        subprocess.Popen([sys.executable, __file__, url, str(size), n, str(versions)]) for n in each
    ]
    channel.confirm_delivery()
    channel.basic_qos(prefetch_count=2)
    answers = channel.consume(UPDATES, inactivity_timeout=None)
    _take(channel, answers, workers)  # each worker reports that it is ready
    for _ in range(versions):
        began = time.perf_counter()
        channel.basic_publish(MODELS, "", bytes(size))
        _take(channel, answers, workers)
        print(f"{time.perf_counter() - began:.3f}", flush=True)
    for team in teams:
        team.wait()


def _take(channel, answers, count: int) -> None:  # type: ignore[no-untyped-def]
    for _ in range(count):
        method, _, _ = next(answers)
        channel.basic_ack(method.delivery_tag)


def work(url: str, size: int, workers: int, versions: int) -> None:
    """Receive each model, and send an answer of the same size."""

    def one() -> None:
        channel = connect(url)
        channel.confirm_delivery()
        queue = channel.queue_declare("", exclusive=True)
        channel.queue_bind(queue.method.queue, MODELS)
        sends = pika.BasicProperties(delivery_mode=2)
        channel.basic_publish("", UPDATES, b"here", sends)
        models = channel.consume(queue.method.queue, auto_ack=True)
        for _ in range(versions):
            next(models)
            channel.basic_publish("", UPDATES, bytes(size), sends)

    threads = [threading.Thread(target=one) for _ in range(workers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    numbers = [int(text) for text in sys.argv[2:]]
    if len(numbers) == 4:
        lead(sys.argv[1], *numbers)
    else:
        work(sys.argv[1], *numbers)
