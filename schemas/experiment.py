"""Reads an experiment: adds defaults, checks its tables, and removes keys without an effect."""

import logging
from collections.abc import Mapping
from typing import Any, Self

from pydantic import (
    SerializerFunctionWrapHandler,
    ValidationError,
    ValidationInfo,
    model_serializer,
    model_validator,
)
from pydantic.functional_validators import ModelWrapValidatorHandler

from fluffle.schemas.consistency import check_consistent
from fluffle.schemas.earlier import upgrade_tables
from fluffle.schemas.settings import (
    BY_RESULTS,
    Settings,
)
from fluffle.schemas.table_base import (
    STORED,
    NoEffect,
    Table,
    idle_keys,
)
from fluffle.schemas.tables.aggregation import (
    with_defaults,
)
from fluffle.schemas.tables.dp_sgd import with_private_optimizer
from fluffle.schemas.tables.task_and_partition import VALIDATION

#: Warns of keys without an effect.
log = logging.getLogger(__name__)


class Experiment(Settings):
    """All settings of a run, with an attribute for each table of the experiment file.

    Pass each table as a dict. Keys that you leave out get their defaults. The command
    ``fluffle keys`` explains all tables and keys.

    Raises:
        pydantic.ValidationError: If a key is unknown, a value is not valid, or two settings
            contradict each other.

    Example:
        >>> import fluffle as fl
        >>> experiment = fl.Experiment(aggregation={"strategy": "fedbuff", "quorum": 5})
        >>> experiment.aggregation.quorum, experiment.task.clients
        (5, 10)
    """

    @model_serializer(mode="wrap")
    def _what_counts(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out keys without an effect, because in a file they would cause warnings."""
        document: dict[str, Any] = dump(self)
        for name, table in self.tables():
            for key, _ in idle_keys(table):
                document.get(name, {}).pop(key, None)
        if self.dp_sgd is not None:
            document.get("training", {}).pop("batch_size", None)
        return document

    @classmethod
    def stored(cls, text: str) -> Self:
        """Read an experiment that any release has stored as JSON. Raises: ValidationError."""
        return cls.model_validate_json(text, context=STORED)

    @model_validator(mode="before")
    @classmethod
    def _measured_on_validation(cls, document: Any, info: ValidationInfo) -> Any:
        """Store the validation share with the experiment.

        A resumed run must keep its clients' data, even if the user has changed the evaluation
        settings.
        """
        if not isinstance(document, Mapping):
            return document
        if info.context == STORED:
            return upgrade_tables(document)
        names = ("experiment", "task", "evaluation")
        stop, task, evaluation = (document.get(name, {}) for name in names)
        if not all(isinstance(table, Mapping) for table in (stop, task, evaluation)):
            return document
        decides = any(stop.get(key) is not None for key in BY_RESULTS)
        measured = evaluation.get("every_updates") != 0 and evaluation.get("test") != "always"
        there = task.get("validation") is not None or task.get("clients") == 0
        columns = task.get("columns")
        # Training examples of scans are crops, whose results say little about whole scans.
        has_files = isinstance(columns, list | tuple) and any(
            isinstance(one, Mapping) and one.get("file") for one in columns
        )
        if there or has_files or not (decides or measured):
            return document
        return {**document, "task": {**task, "validation": VALIDATION}}

    @model_validator(mode="before")
    @classmethod
    def _with_defaults(cls, document: Any) -> Any:
        if not isinstance(document, Mapping):
            return document
        return with_defaults(with_private_optimizer(document))

    @model_validator(mode="after")
    def _consistent(self, info: ValidationInfo) -> Self:
        check_consistent(self, stored=info.context == STORED)
        return self

    @model_validator(mode="wrap")
    @classmethod
    def _without_idle_keys(
        cls, document: Any, read: ModelWrapValidatorHandler[Self], info: ValidationInfo
    ) -> Self:
        """Remove all keys that have no effect, and log a warning for each one.

        The result equals that of an experiment file without these keys.
        """
        idle: dict[str, NoEffect] = {}
        while True:
            try:
                experiment = read(document)
                break
            except ValidationError as error:
                found = [one.get("ctx", {}).get("error") for one in error.errors()]
                new = {one.key: one for one in found if isinstance(one, NoEffect)}
                if not new.keys() - idle.keys():
                    raise
                idle |= new
                document = {**document}
                for key in new:
                    table, _, name = key.partition(".")
                    given = document[table]
                    if isinstance(given, Table):
                        given = given.model_dump(exclude_unset=True)
                    document[table] = {k: v for k, v in given.items() if k != name}
        if info.context != STORED:
            for key, one in idle.items():
                log.warning("%s has no effect %s", key, one.why)
            if weakness := experiment.aggregation.weakness(experiment.quorum):
                log.warning("%s", weakness)
        return experiment
