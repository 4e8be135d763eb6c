"""Imports Flower's classes from the modules in which the installed release has them. The oldest
supported release is 1.24.

By default, Flower sends usage statistics. Processes of Fluffle do not send Flower's statistics.
"""

import importlib
import logging
import os
import sys
from pathlib import Path
from typing import Any

from fluffle.base.command_lines import install_command
from fluffle.schemas import UserError

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"  # also for processes that this one starts
os.environ["FLWR_DISABLE_UPDATE_CHECK"] = "1"

try:
    from flwr.app import Array as Array
    from flwr.app import ArrayRecord as ArrayRecord
    from flwr.app import ConfigRecord as ConfigRecord
    from flwr.app import Context as Context
    from flwr.app import Error as Error
    from flwr.app import Message as Message
    from flwr.app import MetricRecord as MetricRecord
    from flwr.app import RecordDict as RecordDict
    from flwr.common import EvaluateIns as EvaluateIns
    from flwr.common import FitIns as FitIns
    from flwr.common import GetParametersIns as GetParametersIns
    from flwr.common import Parameters as Parameters
    from flwr.common import event
    from flwr.common import ndarrays_to_parameters as ndarrays_to_parameters
    from flwr.common import parameters_to_ndarrays as parameters_to_ndarrays
    from flwr.common import serde as serde
    from flwr.common.constant import ErrorCode as ErrorCode
    from flwr.proto import message_pb2 as message_pb2
    from flwr.proto.recorddict_pb2 import RecordDict as ProtoRecordDict
    from flwr.server import Server as Server
    from flwr.server import strategy as older_strategies
    from flwr.server.client_manager import SimpleClientManager as SimpleClientManager
    from flwr.server.strategy import FedAvg as FedAvg  # of the older interface
    from flwr.server.workflow import DefaultWorkflow as DefaultWorkflow
    from flwr.serverapp import Grid as Grid
    from flwr.serverapp.strategy import Result as Result
    from flwr.serverapp.strategy import Strategy as Strategy
    from flwr.serverapp.strategy import strategy_utils as strategy_utils
except ModuleNotFoundError as error:
    if str(error.name).partition(".")[0] != "flwr":
        raise
    raise UserError(f"Flower apps need Flower 1.24 or newer: {install_command('flower')}") from None

try:
    from flwr.compat.common import recorddict_compat as recorddict_compat
except ImportError:
    recorddict_compat = importlib.import_module("flwr.common.recorddict_compat")

try:
    from flwr.supercore.run import Run as Run
except ImportError:
    Run = importlib.import_module("flwr.common.typing").Run  # type: ignore[misc,unused-ignore]

OlderStrategy = older_strategies.Strategy

# Flower reads the variable when it is imported, which may have been earlier.
sys.modules[event.__module__].FLWR_TELEMETRY_ENABLED = "0"  # type: ignore[attr-defined]

#: The folder of Flower's own code.
_FLOWER = Path(sys.modules["flwr"].__path__[0])


def _by_the_app(record: logging.LogRecord) -> bool:
    """Says whether Flower's logger should write this message. Fluffle reports the progress, so
    Flower's own code may write only warnings and errors. Apps use the same logger, and may
    set its level.
    """
    own = Path(record.pathname).is_relative_to(_FLOWER)
    return record.levelno >= (logging.WARNING if own else logging.INFO)


logging.getLogger("flwr").addFilter(_by_the_app)


try:
    from flwr.supercore.task_identity import TaskIdentity
except ModuleNotFoundError:
    pass
else:  # newer releases of Flower need an identity before they create a message
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1


def pack_records(records: Any) -> bytes:
    """Returns a ``RecordDict`` as bytes."""
    made: bytes = serde.recorddict_to_proto(records).SerializeToString()
    return made


def unpack_records(data: bytes) -> Any:
    """Returns the ``RecordDict`` that ``pack_records`` has written."""
    return serde.recorddict_from_proto(ProtoRecordDict.FromString(data))
