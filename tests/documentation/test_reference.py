"""The reference has every experiment key and every command, each with what it means."""

import re
import tomllib
from typing import Any

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from fluffle.base.errors import UserError
from fluffle.commands.app import app
from fluffle.config.key_reference import _keys_of, find, sections
from fluffle.schemas.experiment import Experiment
from fluffle.schemas.table_base import MayChange
from fluffle.schemas.tables.aggregation import CustomParameters, strategies
from tests.docs import reference, text_of


class Bare(BaseModel):
    """A table that is badly documented."""

    #: What is said.
    said: int = 1
    silent: int = 2


def keys_of(schema: dict[str, Any], definitions: dict[str, Any], path: str = "") -> set[str]:
    """Every key of a JSON schema: a second way to find them, which shares no code with the page."""
    found = set()
    for name, value in schema.get("properties", {}).items():
        below: set[str] = set()
        for reference_ in re.findall(r"#/\$defs/(\w+)", str(value)):
            below |= keys_of(definitions[reference_], definitions, f"{path}{name}.")
        found |= below or {f"{path}{name}"}
    return found


KEYS = [key for section in sections() for key in section.keys]
BY_NAME = {f"{key.table}.{key.name}": key for key in reversed(KEYS)}


def test_every_key_of_the_experiment_file_is_in_the_reference() -> None:
    schema = Experiment.model_json_schema()
    wanted = keys_of(schema, schema["$defs"])
    for table in [*strategies().values(), CustomParameters]:
        wanted |= keys_of(table.model_json_schema(), {}, "aggregation.")
    assert wanted - {"update.kind"} == BY_NAME.keys()
    page = reference.experiment_page()
    assert all(f"{{ #{name} }}" in page for name in BY_NAME)


@pytest.mark.slow
@pytest.mark.parametrize("name", BY_NAME)
def test_every_key_says_its_type_and_what_it_means(name: str) -> None:
    key = BY_NAME[name]
    assert key.type
    assert len(key.meaning) > 5, f"no `#:` comment above {key.name} in schemas/"
    assert "#:" not in key.meaning


def test_bounds_and_defaults_are_those_that_hold() -> None:
    assert BY_NAME["task.clients"].type == "integer, ≥ 0, ≤ 1,000,000"
    assert BY_NAME["task.clients"].default == "10"
    assert BY_NAME["devices.dropout"].type == "number, ≥ 0, < 1"
    assert BY_NAME["participation.pause_s"].default == "[0.0, 0.0]"
    assert BY_NAME["cost.price_per_worker_hour"].default == "required"
    assert BY_NAME["aggregation.deterministic"].default == "false"
    assert '"krum"' in BY_NAME["aggregation.strategy"].type


def test_every_strategy_has_its_own_keys() -> None:
    own = {section.title: {key.name for key in section.keys} for section in sections()}
    assert own['strategy = "fednova"'] == set()
    staleness = {"staleness", "staleness_a", "staleness_b"}
    assert own['strategy = "fedavg"'] == {"weighting", "averages", *staleness}
    assert own['strategy = "trimmed-mean"'] - own['strategy = "median"'] == {"trim"}


@pytest.mark.parametrize(
    ("asked", "shown"),
    [
        ("aggregation", "[aggregation]\n"),
        ("aggregation.quorum", "# quorum = …"),
        ("trimmed-mean", "# trim = 0.2"),
        ("quantise", "# bits = 8"),
    ],
)
def test_fluffle_keys_finds_what_a_person_means(asked: str, shown: str) -> None:
    said = CliRunner().invoke(app, ["keys", asked])
    assert said.exit_code == 0
    assert shown in said.stdout
    assert tomllib.loads(said.stdout).keys() <= Experiment.model_fields.keys()


def test_fluffle_keys_names_the_key_that_may_be_meant() -> None:
    with pytest.raises(UserError, match="Did you mean quorum"):
        find("quorm")


def test_every_command_is_in_the_reference_with_all_that_its_help_shows() -> None:
    typed = {command.name for command in reference.commands()}
    assert {"fluffle run", "fluffle worker", "fluffle data fetch", "fluffle broker users"} <= typed
    page = reference.commands_page()
    sections = dict(re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", page, re.M | re.S))
    for name, command in reference.leaves():
        for parameter in command.params:
            for word in (w for w in parameter.opts if w.startswith("--")):
                assert bool(re.search(rf"`{word}[ `]", sections[name])) != parameter.hidden


@pytest.mark.parametrize("command", reference.commands(), ids=lambda c: c.name)
def test_every_command_and_option_says_what_it_does(command: reference.Command) -> None:
    assert len(command.help) > 10
    for parameter in command.parameters:
        assert len(parameter.meaning) > 5, f"{command.name} {parameter.words} has no help"


def test_a_key_without_a_comment_would_be_seen() -> None:
    said, silent = _keys_of("bare", Bare)
    assert said.meaning == "What is said."
    assert silent.meaning == ""


def test_the_manual_names_the_keys_that_may_change_during_a_run_and_no_others() -> None:
    tables = [*Experiment.table_types().items()]
    tables += [("aggregation", table) for table in strategies().values()]
    marked = {
        f"{name}.{key}"
        for name, table in tables
        for key, field in table.model_fields.items()
        if any(isinstance(mark, MayChange) for mark in field.metadata)
    }
    # These have the mark only because earlier releases stored the same setting in another form.
    marked -= {"task.validation", "devices.trace", "devices.hardware"}
    section = text_of("docs/operations.md").partition("## Change a run")[2].partition("\n## ")[0]
    words = re.findall(r"`(.+?)`", section)
    named = {
        key
        for key in (*BY_NAME, *marked)  # a schedule is a table, and no key
        if key in words
        or key.removeprefix("experiment.") in words
        or f"[{key.partition('.')[0]}]" in words
    }
    assert named == marked
