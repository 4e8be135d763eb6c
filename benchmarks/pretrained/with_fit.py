"""Trains the clients one after the other with Keras's ``fit``, which uses all cores."""

import time

import numpy as np
from workload import CLIENTS, ROUNDS, fit, network, report, trainable

model = network()
weights, ends, losses = trainable(model), [], []
for _ in range(ROUNDS):
    trained, of_clients = zip(*(fit(model, weights, k) for k in range(CLIENTS)), strict=True)
    weights = [np.mean(arrays, 0) for arrays in zip(*trained, strict=True)]
    ends.append(time.perf_counter())
    losses.append(float(np.mean(of_clients)))
report(ends, losses)
