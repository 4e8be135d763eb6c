"""How a run has read its files before a restart, so that readers can do the same again."""

import hashlib
import json
import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from fluffle.base.output_files import explain_os_errors
from fluffle.plugins.registry import preserve_env_var
from fluffle.schemas.metadata.provenance import SPLIT_RULES, DataDescription, ExampleFacts
from fluffle.worker.data.description import Reading

#: The environment variable with the ``_Run`` as JSON, which worker processes inherit. If the JSON
#: is too long for a variable, the variable has the path of a file.
_RUN = "FLUFFLE_READINGS"
_MAX_VARIABLE = 16_000


class _Run(BaseModel, frozen=True):
    """What the readers must know about the present run."""

    task: str
    #: The paths of files are relative to this path, so that the data may be moved.
    root: Path
    earlier: DataDescription
    inputs: Any = None
    started: str | None = None

    @cached_property
    def rules(self) -> str:
        """A hash of all that affects the readers; "" for a new run."""
        has_earlier_rules = self.earlier.split_rules not in (None, SPLIT_RULES)
        if not (self.earlier.read_as or self.earlier.files or has_earlier_rules):
            return ""
        return hashlib.sha256(self.earlier.model_dump_json().encode()).hexdigest()

    def name_of(self, path: Path, choice: str) -> str:
        """Returns a reading's name in the description, such as ``visits.csv (pain)``."""
        name = "the data" if path == self.root else os.path.relpath(path, self.root)
        return f"{name} ({choice})" if choice else name


@contextmanager
def reading_as(
    earlier: DataDescription, task: str, root: Path, started: str | None = None
) -> Iterator[None]:
    """Inside this context, readers follow a run's description, also in worker processes.

    task: the name of the run's task. root: the folder or file of the task's data.
    started: the time of the run's first start, in ISO 8601.
    """
    inputs = earlier.of_model.inputs if earlier.of_model else None
    run = _Run(
        task=task,
        root=root.resolve(),
        earlier=earlier.model_copy(update={"parts": {}}),
        inputs=inputs,
        started=started,
    )
    text = json.dumps(run.model_dump(mode="json"))
    with ExitStack() as stack:
        stack.enter_context(preserve_env_var(_RUN))
        if len(text) > _MAX_VARIABLE:
            with explain_os_errors("write a temporary file"):
                file = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "readings.json"
                file.write_text(text, encoding="utf-8")
            text = str(file)
        os.environ[_RUN] = text
        yield


def reading_environment() -> dict[str, str | None]:
    """Returns the environment variables with which another machine reads files in the same way."""
    run = _present_run()
    return {_RUN: None if run is None else json.dumps(run.model_dump(mode="json"))}


def release_in_use() -> str | None:
    """Returns the earlier release whose rules the present run follows; None for today's rules."""
    run = _present_run()
    return None if run is None else run.earlier.read_as


def has_earlier_splits() -> bool:
    """Returns whether the present run keeps the rows that a release up to 0.5.0 has held out."""
    return split_rules() == 1


def split_rules() -> int:
    """Returns the ``SPLIT_RULES`` that the present run follows."""
    run = _present_run()
    # A script may split its data before the run is known.
    asked = {"1": 1, "2": 2, "3": 3}.get(os.environ.get("FLUFFLE_SPLIT_RULES", ""), SPLIT_RULES)
    if run is None:
        return asked
    # The releases of ``read_as`` stored no rules.
    return min(asked, run.earlier.split_rules or asked, 2 if run.earlier.read_as else asked)


def stored_inputs() -> Any:
    """Returns ``ExampleFacts.inputs`` as the present run has stored it; None for a new run."""
    run = _present_run()
    return None if run is None else run.inputs


def time_started() -> str | None:
    """Returns when the present run was first started; None for a new run."""
    run = _present_run()
    return None if run is None else run.started


def rules_in_use() -> str:
    """Returns a text that is the same whenever the readers read files in the same way."""
    run = _present_run()
    return "" if run is None else run.rules


def stored_facts(path: Path, choice: str) -> ExampleFacts | None:
    """Returns what a reader returned before the present run was restarted, if that is known.

    choice: the arguments that choose a part of the path's contents, such as the target.
    """
    run = _present_run()
    return None if run is None else run.earlier.files.get(run.name_of(path, choice))


def run_in_use() -> str | None:
    """Returns a text that is the same for all runs with the present task and data, if any."""
    run = _present_run()
    return None if run is None else f"{run.root}:{run.task}"


def readings_of_run(
    of_task: Iterable[Reading], of_examples: Iterable[Reading | None] = ()
) -> dict[str, Reading]:
    """Returns the readings of the present run by name.

    of_task: they count only if the run has made them. of_examples: those that the task's arrays
    carry. A script may have made them before the run.
    """
    run = _present_run()
    if run is None:
        return {}
    found = [*(one for one in of_task if one.run == run_in_use()), *filter(None, of_examples)]
    return {run.name_of(one.path, one.choice): one for one in found}


def _present_run() -> _Run | None:
    value = os.environ.get(_RUN)
    return None if value is None else _run_in(value)


@lru_cache(maxsize=2)
def _run_in(value: str) -> _Run:
    text = value if value.startswith("{") else Path(value).read_text(encoding="utf-8")
    return _Run.model_validate(json.loads(text))
