"""The parameters of the task "flower": what workers must know about a run of a Flower app."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

#: The name of the task in an experiment.
NAME = "flower"
#: ``TaskParameters.arrays`` of a run on a grid. A task needs a model, but there the messages have
#: the arrays.
NO_MODEL = [("none", "float32", [1])]
#: The prefix of the parameters that contain the app's ``run_config``.
RUN_CONFIG = "run_config."


@dataclass(frozen=True)
class TaskParameters:
    """What workers must know about a Flower run, besides the app's folder."""

    clientapp: str
    serverapp: str
    run_config: Mapping[str, Any]
    #: Name, dtype and shape of each array.
    arrays: list[tuple[str, str, list[int]]]
    #: Empty, except in the runs that ``earlier.py`` describes.
    configs: list[tuple[int, Mapping[str, Any]]] = field(default_factory=list)
    format: Mapping[str, Any] = field(default_factory=dict)
    node_configs: Sequence[Mapping[str, Any]] = ()

    def to_parameters(self) -> dict[str, Any]:
        """Returns these facts as the task's parameters. Each key of ``run_config`` is a parameter
        of its own, so that a table of several runs has a column for it.
        """
        facts = asdict(self)
        own = {f"{RUN_CONFIG}{key}": value for key, value in facts.pop("run_config").items()}
        if not self.node_configs:
            del facts["node_configs"]  # a stored run continues only with the same text
        return {"app": json.dumps(facts), **own}

    @classmethod
    def of(cls, app: str, **parameters: Any) -> TaskParameters:
        """Returns the facts from the parameters that ``to_parameters`` has made."""
        own = {key.removeprefix(RUN_CONFIG): value for key, value in parameters.items()}
        return cls(run_config=own, **json.loads(app))
