"""Runs the workload in pfl-research, with a process for each core. torchrun starts these processes,
as pfl-research's documentation recommends.
"""

from __future__ import annotations

import os
import sys

import numpy as np
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByUser
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.callback.base import TrainingProcessCallback
from pfl.data import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNTrainHyperParams
from pfl.internal.ops.pytorch_ops import distributed
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from workload import BATCH, CLIENTS, COHORT, RATE, ROUNDS, Clock, loss_of, network, x, y


class Ends(TrainingProcessCallback):
    def __init__(self, clock: Clock) -> None:
        self.clock = clock

    def after_central_iteration(self, *_, **__):  # type: ignore[no-untyped-def]
        self.clock.round_ends()
        return False, Metrics()


np.random.seed(0)  # all processes must draw the same clients,
torch.manual_seed(0)  # and begin with the same weights
net = network()
clock = Clock(net)
net.loss = lambda images, labels: loss_of(net.train()(images), labels)
net.metrics = lambda images, labels: {}
clients = {client: (x[client], y[client]) for client in range(CLIENTS)}
data = FederatedDataset.from_slices(clients, get_user_sampler("random", range(CLIENTS)))
FederatedAveraging().run(
    NNAlgorithmParams(
        ROUNDS, evaluation_frequency=ROUNDS, train_cohort_size=COHORT, val_cohort_size=0
    ),
    SimulatedBackend(data, None, [WeightByUser()]),
    PyTorchModel(net, torch.optim.SGD, torch.optim.SGD(net.parameters(), 1.0)),
    NNTrainHyperParams(local_num_epochs=1, local_learning_rate=RATE, local_batch_size=BATCH),
    callbacks=[Ends(clock)],
)
if distributed.global_rank == 0:
    clock.report(net)
sys.stdout.flush()
torch.distributed.barrier()
os._exit(0)  # during a usual exit, one of PyTorch's threads can abort the process
