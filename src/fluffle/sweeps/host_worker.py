"""The program that does a sweep's runs on a host, one after the other.

    sweep ─ a pickle of the request, and the run's folder ──> worker
          <─ JSON with the outcome, and the run's folder ───

The worker connects through the host's tunnel, and listens on no port. Both ends prove that they
know a key before they read anything else. The centre unpickles nothing.
"""

import argparse
import os
import pickle
import sys
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Client
from pathlib import Path

from pydantic import BaseModel

from fluffle.aggregator.run_context import RunContext
from fluffle.base import logs
from fluffle.base.errors import MayPass
from fluffle.base.memory import memory
from fluffle.base.signals import count_stops
from fluffle.hosts.preflight import preflight_checks
from fluffle.plugins.registry import default_code_folder
from fluffle.schemas import Experiment, UserError
from fluffle.simulation.training_errors import TrainingErrors, collect_errors
from fluffle.sweeps.backends import do_with_copy
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.engines.device_choice import take_gpu
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.torch.settings import TorchSettings

#: The variable with the tunnel's port and the key, as ``PORT:KEY``.
ACCESS = "FLUFFLE_SWEEP"


@dataclass(frozen=True)
class Request:
    """A run for a worker. Paths are the centre's, and are text, because the pickle of a ``Path``
    depends on the version of Python.
    """

    experiment: Experiment
    folder: str
    code: str
    data: str | None
    accept_changes: bool
    is_shortened: bool
    torch: TorchSettings


class Hello(BaseModel):
    """A worker's first message."""

    name: str
    #: That of its host, in bytes.
    memory: int


class Reply(BaseModel):
    """As ``RunOutcome``."""

    status: str
    detail: str
    warnings: list[str]
    #: Whether the worker ends, because its host must leave or it starts afresh.
    is_last: bool
    #: The trainings since the last checkpoint.
    errors: TrainingErrors = TrainingErrors()


def main() -> None:
    """Check the host, and do runs until the sweep hangs up."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--name")
    name = parser.parse_known_args()[0].name
    port, _, key = os.environ.pop(ACCESS).partition(":")
    try:
        with logs.command_logging("info", "json"):
            take_gpu(state_folder())
            registry.set_local_task()
            configure(1)
            with preflight_checks():
                pass  # each run reads the data by its own rules
    except UserError as error:
        print(logs.last_line(str(error)), file=sys.stderr)
        sys.exit(error.exit_code)
    with suppress(EOFError, ConnectionError):
        sweep = Client(("127.0.0.1", int(port)), authkey=key.encode())
        sweep.send_bytes(Hello(name=name, memory=memory()[0]).model_dump_json().encode())
        while not count_stops():
            request: Request = pickle.loads(sweep.recv_bytes())
            reply, folder = _do(request, sweep.recv_bytes() or None)
            sweep.send_bytes(reply.model_dump_json().encode())
            sweep.send_bytes(folder or b"")
            if reply.is_last:
                sys.exit(MayPass.exit_code)


def _do(request: Request, folder: bytes | None) -> tuple[Reply, bytes | None]:
    request.torch.apply()
    run = RunContext(
        request.experiment,
        Path(request.folder),
        code=default_code_folder().resolve(),
        clock="virtual",
        accept_changes=request.accept_changes,
        is_shortened=request.is_shortened,
    )
    here = {request.code: str(run.code)}
    if request.data is not None:
        here[request.data] = str(registry.given_data())
    with collect_errors() as errors:
        outcome = do_with_copy(run, folder, here)
    # After some errors, such as CUDA's device-side assert, a process computes nothing more. Only a
    # later success shows that this was none of them.
    may_be_spoiled = outcome.status == "failed" or errors.trainings - 1 in errors.failures
    reply = Reply(
        status=outcome.status,
        detail=outcome.detail,
        warnings=outcome.warnings,
        is_last=may_be_spoiled or count_stops() > 0,
        errors=errors,
    )
    return reply, outcome.folder
