"""A study is what a site approves: the code of a task, the settings with which sites train it, and
a purpose. The organiser proposes a study in a letter, and sites answer with their decisions.
"""

from __future__ import annotations

import hashlib
import io
import json
import tokenize
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field, model_validator

from fluffle.base.toml_text import value_text
from fluffle.plugins.code_files import CodeFiles, code_sha256
from fluffle.schemas.fields import Strict
from fluffle.schemas.letters import Letter
from fluffle.schemas.plan import Plan
from fluffle.schemas.tables.participation import Resident

MAX_FILES = 100
MAX_PURPOSE = 2000
MAX_REASON = 200
#: A site tells the organiser about this many studies, the newest ones.
MAX_TOLD = 500

Sha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
#: A name that stays inside a folder, and means the same file on every system.
_FileName = Annotated[
    str, Field(pattern=r"^([A-Za-z0-9_]{1,64}/){0,8}[A-Za-z0-9_][A-Za-z0-9_-]{0,63}\.py$")
]
State = Literal["waiting", "approved", "rejected", "withdrawn"]


class Study(Strict):
    """All that a site approves. If one character changes, it is another study."""

    #: ``experiment.name`` of the study's runs.
    name: str = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$")
    purpose: str = Field(min_length=1, max_length=MAX_PURPOSE)
    #: ``FILE.py:Class``.
    task: str = Field(pattern=r"^[A-Za-z0-9_-]{1,64}\.py:\w{1,100}$")
    #: The text of the task's file, and of the local modules that it imports.
    files: dict[_FileName, str] = Field(max_length=MAX_FILES)
    #: The result of ``site_settings``.
    settings: dict[str, str] = Field(max_length=500)

    @model_validator(mode="after")
    def _can_be_read(self) -> Self:
        if self.task.partition(":")[0] not in self.files:
            raise ValueError("the task's file is missing")
        if len({name.lower() for name in self.files}) < len(self.files):
            raise ValueError("two files differ only in case, so on a Mac they would be one file")
        for name, text in self.files.items():
            if not _is_utf8(text):
                raise ValueError(f"{name} names another encoding than UTF-8")
        return self

    @property
    def sha256(self) -> str:
        """The hash by which people approve this study."""
        return hashlib.sha256(json.dumps(self.model_dump(), sort_keys=True).encode()).hexdigest()

    @property
    def code(self) -> CodeFiles:
        """The bytes of the files."""
        return {name: text.encode() for name, text in self.files.items()}

    def has_task_of(self, plan: Plan) -> bool:
        """Returns whether the plan's run has this study's name and code."""
        return (
            plan.run is not None
            and plan.run.experiment == self.name
            and plan.run.sha256 == code_sha256(self.code)
            and plan.task.name.rpartition(":")[2] == self.task.partition(":")[2]
        )

    def other_settings(self, plan: Plan) -> list[str]:
        """Returns the keys in which the plan differs from this study."""
        differing = site_settings(plan).items() ^ self.settings.items()
        return sorted({key for key, _ in differing})


class Proposal(Letter):
    """The organiser asks these sites to approve a study."""

    kind: ClassVar[str] = "proposal"

    study: Study
    sites: tuple[Resident, ...] = Field(max_length=500)
    #: Seconds since 1970. A proposal that is sent again is a new letter, which sites answer again.
    sent_at: float = Field(ge=0, lt=1e11)


class Standing(Strict):
    """Where a study stands at one site."""

    state: State
    reason: str = Field("", max_length=MAX_REASON)


class Standings(Letter):
    """A site tells where its studies stand. This letter replaces the site's earlier ones."""

    kind: ClassVar[str] = "standings"

    studies: dict[Sha256, Standing] = Field(max_length=MAX_TOLD)
    #: Why the site takes no proposals at the moment; "" if it takes them.
    closed: str = Field("", max_length=MAX_REASON)


def site_settings(plan: Plan) -> dict[str, str]:
    """Returns the settings that decide what a site computes and sends, as TOML values by
    TABLE.KEY. Defaults are left out, so that a release can add keys.
    """
    tables = {"task", "partition", "training", "weights"}
    settings = plan.model_dump(include=tables, exclude_defaults=True)  # JSON would lose inf
    settings["task"].pop("name", None)
    if plan.update:
        settings["update"] = [step.model_dump() for step in plan.update]
    if plan.secure is not None:
        masked = plan.secure.model_dump(include={"helper_key", "min_clients"})
        settings["secure_aggregation"] = masked
    return dict(_flat(settings))


def _flat(settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for name, table in settings.items():
        if isinstance(table, Mapping):
            yield from ((f"{name}.{key}", value_text(value)) for key, value in table.items())
        else:
            yield name, value_text(table)


def _is_utf8(text: str) -> bool:
    """Returns whether Python reads this file as UTF-8. With a line such as ``# coding: utf-7``,
    Python would execute other code than a person reads.
    """
    lines = io.BytesIO(text.replace("\r\n", "\n").replace("\r", "\n").encode())
    try:
        return tokenize.detect_encoding(lines.readline)[0] in ("utf-8", "utf-8-sig")
    except SyntaxError:
        return False
