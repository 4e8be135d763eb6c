"""FedCompass on APPFL's gRPC server, which continues from its checkpoint.

python fedcompass.py HOST PORT [SITE]
"""

# ruff: noqa: E402

import gc
import os
import socket
import sys
import time
import uuid
from collections.abc import Callable
from threading import Barrier
from types import ModuleType
from typing import Any

# APPFL depends on wandb and Ray, which can send reports.
os.environ.update(WANDB_MODE="disabled", WANDB_ERROR_REPORTING="0", RAY_USAGE_STATS_ENABLED="0")
# APPFL needs piq only to rate images, and piq's torchvision fails beside PyTorch's CPU build.
sys.modules["piq"] = ModuleType("piq")

import checkpoint
import grpc
import torch
import training
import workload
from appfl.agent import ServerAgent
from appfl.algorithm.aggregator import FedCompassAggregator
from appfl.algorithm.scheduler import CompassScheduler
from appfl.comm.grpc import GRPCClientCommunicator, GRPCServerCommunicator, serve
from checkpoint import Checkpoint
from omegaconf import OmegaConf
from scenarios import PLACES
from settings import FEDCOMPASS, Compass
from workload import Weights

Tensors = dict[str, torch.Tensor]
#: A model, and what a machine is to do with it.
Task = tuple[Tensors, dict[str, Any]]


def arrays(tensors: Tensors) -> Weights:
    return {name: tensor.numpy() for name, tensor in tensors.items()}


def difference(base: Weights, trained: Weights) -> Tensors:
    """APPFL subtracts an update from the model."""
    return {name: torch.from_numpy(base[name] - trained[name]) for name in base}


def turn_s(place: int, steps: int, weights: Weights) -> float:
    """Returns the seconds in which a machine downloads, trains and uploads."""
    size = sum(array.nbytes for array in weights.values())
    return training.seconds_for(place, steps) + 2 * size / PLACES[place].link.bytes_a_second


def new_scheduler(
    settings: Compass, last: Checkpoint, kind: type[FedCompassAggregator] = FedCompassAggregator
) -> CompassScheduler:
    of_aggregator = {
        "num_clients": len(PLACES),
        "gradient_based": True,
        "alpha": settings.alpha,
        "staleness_fn": "polynomial",
        "staleness_fn_kwargs": {"a": settings.staleness_power},
    }
    of_scheduler = {
        "max_local_steps": settings.most_steps,
        "min_local_steps": settings.least_steps,
        "latest_time_factor": settings.patience,
        "speed_momentum": 0.9,
    }
    aggregator = kind(aggregator_configs=OmegaConf.create(of_aggregator))
    aggregator.global_state = {name: torch.tensor(array) for name, array in last.weights.items()}
    scheduler = CompassScheduler(OmegaConf.create(of_scheduler), aggregator, None)
    scheduler.global_timestamp = last.version
    return scheduler


class Saving(FedCompassAggregator):
    last: Checkpoint

    def aggregate(self, client_id=None, local_model=None, local_models=None, **others) -> Tensors:
        model = super().aggregate(client_id, local_model, local_models, **others)
        updates = local_models.values() if local_models else [local_model]
        trainings = self.last.trainings | {update["training"] for update in updates}
        self.last = Checkpoint(self.last.version + 1, arrays(model), None, trainings)
        self.last.save()
        return model


class Server(ServerAgent):
    def __init__(self) -> None:
        keys = {"num_clients": len(PLACES), "num_global_epochs": workload.ROUNDS}
        super().__init__(OmegaConf.create({"server_configs": keys, "client_configs": {}}))
        is_new = not checkpoint.exists()
        last = Checkpoint(0, workload.first_weights()) if is_new else checkpoint.resume()
        self.scheduler = new_scheduler(FEDCOMPASS, last, Saving)
        self.aggregator = self.scheduler.aggregator
        self.aggregator.last = last
        # APPFL's own barrier would also hold a replacement, until three more have come.
        self._start = Barrier(len(PLACES), action=checkpoint.resume)

    def get_parameters(self, **_) -> Task:
        if not checkpoint.exists():
            self._start.wait()
        task = {"local_steps": FEDCOMPASS.most_steps, "version": self.aggregator.last.version}
        return self.scheduler.get_parameters(init_model=False), task | {"turn": 0}

    def global_update(self, client_id: str, local_model: bytes, **told) -> Task:
        if told["training"] in self.aggregator.last.trainings:  # the answer was lost in a kill
            return self.get_parameters()
        # APPFL would assume that an unknown machine has trained version 0 since the server's start.
        steps, seconds = told["local_steps"], told["seconds"]
        began = time.time() - self.scheduler.start_time - seconds
        known = self.scheduler.client_info.setdefault(
            client_id,
            {
                "timestamp": told["version"],
                "local_steps": steps,
                "speed": seconds / steps,
                "start_time": began,
            },
        )
        model, task = super().global_update(client_id, local_model, blocking=True)
        # The turn is the group's number, so that the machines of a group train different shares.
        return model, task | {"version": known["timestamp"], "turn": known["goa"]}


def until_answered(host: str, port: str, call: Callable[..., Task], *values, **keys) -> Task:
    while True:
        try:
            # After each refused connection, gRPC would wait longer before it tries again.
            socket.create_connection((host, int(port))).close()
            return call(*values, **keys)
        except OSError:
            pass
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
        time.sleep(0.2)


def take_part(host: str, port: str) -> None:
    server = GRPCClientCommunicator(
        uuid.uuid4().hex, server_uri=f"{host}:{port}", use_ssl=True, root_certificate="centre.pem"
    )
    model, task = until_answered(host, port, server.get_global_model)
    while True:
        name, base, steps = uuid.uuid4().hex, arrays(model), task["local_steps"]
        share = training.share_for(task["turn"])
        trained, _ = training.train(name, base, share, task["version"], steps)
        # The scheduler passes only the update itself on to a group's aggregation.
        update = difference(base, trained) | {"training": name}
        told = task | {"training": name, "seconds": turn_s(training.place(), steps, base)}
        model, task = until_answered(host, port, server.update_global_model, update, **told)


def main(host: str, port: str, site: str | None = None) -> None:
    # APPFL collects garbage many times in a turn, and would search all its imports each time.
    gc.freeze()
    if site:
        take_part(host, port)
    else:
        serve(
            GRPCServerCommunicator(Server()),
            server_uri=f"{host}:{port}",
            use_ssl=True,
            server_certificate="centre.pem",
            server_certificate_key="centre.key",
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
