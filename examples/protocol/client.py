"""Fits y = x·w + b to rows x…,y, with only pika 1.5, msgpack and NumPy (docs/protocol.md)."""

import sys
from operator import itemgetter
from queue import Queue
from uuid import uuid4

import msgpack
import numpy as np
import pika

broker, rows = pika.URLParameters(sys.argv[1]), np.loadtxt(sys.argv[2], delimiter=",", ndmin=2)
prefix, name, inbox = [*sys.argv, "fluffle"][3], broker.credentials.username, Queue()
asked_for = itemgetter("version", "attempt")  # a further attempt: an update may have been lost
x, y = np.c_[rows[:, :-1], np.ones(len(rows))], rows[:, -1]


def update(model):
    numbers = np.frombuffer(model["data"], "<f4")  # w, a gap up to a multiple of 8 bytes, and b
    weights = base = np.r_[numbers[: x.shape[1] - 1], numbers[-1]]
    for _ in range(5):  # your training
        weights = weights - 0.1 * (x @ weights - y) @ x / len(y)
    sends = model["plan"]["sends"]
    data = (weights - base if sends == "delta" else weights).astype("<f4").tobytes()
    fields = {"run": model["run"], "base_version": model["version"], "examples": len(y)}
    return msgpack.packb(fields | {"sends": sends, "tensors": model["tensors"], "data": data})


def receive(channel, method, _, body):
    inbox.put(msgpack.unpackb(body))
    channel.basic_ack(method.delivery_tag)


with pika.Connection(broker, on_close_callback=lambda *_: inbox.put(None)) as connection:
    channel, mailbox = connection.channel(), f"{prefix}.worker.{name}.{uuid4().hex}"
    channel.queue_declare(mailbox, exclusive=True)
    channel.queue_bind(mailbox, f"{prefix}.global-model", "")  # new models
    channel.queue_bind(mailbox, f"{prefix}.to-sites", mailbox)  # rejections
    channel.basic_qos(prefetch_count=10)
    channel.basic_consume(mailbox, receive)
    last = {"x-stream-offset": "last"}  # the model that was published before this start
    stream = channel.basic_consume(f"{prefix}.latest-model", receive, arguments=last)
    sent_as = pika.BasicProperties(user_id=name, reply_to=mailbox, delivery_mode=2)
    newest, answered, model = (), (), {}
    while message := inbox.get() or sys.exit("the connection has ended"):
        run = message["run"]
        if message["type"] == "rejection":
            print(f"{message['reason']}: {message['detail']}", flush=True)
            if not message["harmless"]:
                sys.exit(1)
        elif (order := (run["run_started"], run["epoch"], *asked_for(message))) >= newest:
            newest, model = order, message
        if model.get("final") and answered[:1] == newest[:1]:
            break
        if inbox.empty() and newest > answered and model["tensors"] and not model["final"]:
            channel.basic_publish(f"{prefix}.submit", "updates", update(model), sent_as)
            if not answered:
                channel.basic_cancel(stream)
            answered = newest
