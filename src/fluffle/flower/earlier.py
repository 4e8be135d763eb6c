"""Runs of release 0.2.0 continue with the clients' configurations that they have stored.

``TaskParameters.configs`` has each configuration with its first round. A value ``{"run_config.":
key}`` stands for this key's value, and None for the round.
"""

from collections.abc import Mapping
from typing import Any

from fluffle.flower.task_parameters import RUN_CONFIG, TaskParameters
from fluffle.schemas import Experiment


def stored_configs(begun: Experiment | None) -> list[tuple[int, Mapping[str, Any]]]:
    """Returns ``TaskParameters.configs`` of the experiment that a run folder already has."""
    parameters: Any = begun.task.parameters if begun else None
    return TaskParameters.of(**parameters).configs if parameters else []


def stored_config(sent: TaskParameters, number: int) -> dict[str, Any]:
    """Returns the configuration of a round."""
    stored = next(config for first, config in reversed(sent.configs) if first <= number)
    config = {
        name: sent.run_config[value[RUN_CONFIG]] if isinstance(value, Mapping) else value
        for name, value in stored.items()
    }
    if config.get("server-round", 0) is None:
        config["server-round"] = number
    return config
