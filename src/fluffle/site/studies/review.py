"""Shows a proposed study to a person, in a terminal or as a page to print and sign.

The organiser's texts must not be able to hide anything, so every character that would not simply
be printed is shown as an escape.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from html import escape

from fluffle.base.packages import unmet_requirement
from fluffle.base.toml_text import value_text
from fluffle.plugins.code_files import hashes_of
from fluffle.schemas.study.proposals import COLUMNS_KEY, Study
from fluffle.schemas.tables.columns import DeclaredColumn, has_files
from fluffle.schemas.tables.training import TrainingTable
from fluffle.site.policy.description import describe_isolation, disclosure_lines
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.setup.container import INSIDE
from fluffle.site.setup.file_writing import render_template
from fluffle.site.studies.approved_usage import Usage
from fluffle.site.studies.protection_text import may_send_variates, protection_lines
from fluffle.site.studies.scope_text import ROLES, amount_lines, role_of, varied_lines
from fluffle.site.studies.store import StoredStudy, minute_of
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.tasks.task_hash_check import SHORT

COLUMNS = "columns that the study needs"
PURPOSE = "purpose, in the organiser's words"
NEEDS = "what the study needs"
VARIES = "what may vary between runs"
LEAVES = "what leaves, by the site's present policy"
AMOUNT = "amount of use"
PROTECTION = "protection that every run must have"
ISOLATION = "isolation, by the site's present policy"
NO_UPDATES = "This site sends no updates. Those of the sites that train have this protection:"
_SCALES = "the mean and the deviation that scale a column: once for each run, within its range"
_FREE_SEED = "the task's self.seed, and rows that it chooses; [data] seed in the policy stops this"
_MAY_CHANGE = (
    "the weights that the site trains and measures; chosen weights can reveal single rows",
    "the numbers of runs and versions, within the amount of use",
    "the other sites, and how the aggregator combines updates",
    "the protection, but only to more of it",
)


@dataclass(frozen=True)
class Review:
    """All that an approval covers."""

    facts: dict[str, str]
    #: The lines under each heading.
    parts: dict[str, list[str]]
    files: dict[str, list[str]]
    #: What a person must read before all else.
    warning: str = ""

    def lines(self) -> Iterator[str]:
        """Yields the lines for a terminal."""
        if self.warning:
            yield from (self.warning, "")
        yield from (f"{name:12}{text}" for name, text in self.facts.items())
        for heading, lines in self.parts.items():
            yield from ("", heading, *(f"  {line}" for line in lines))
        for heading, lines in self.files.items():
            yield from ("", heading)
            yield from (f"{number:5}  {line}".rstrip() for number, line in enumerate(lines, 1))

    def page(self) -> str:
        """Returns the same as a page without scripts, with room for signatures."""
        facts = (
            f"<tr><th>{name}</th><td>{escape(text)}</td></tr>" for name, text in self.facts.items()
        )
        parts = (_section(heading, lines, "ul") for heading, lines in self.parts.items())
        files = (_section(heading, lines, "ol") for heading, lines in self.files.items())
        return render_template(
            "review.html",
            warning=escape(self.warning),
            name=escape(self.facts["study"]),
            hash=escape(self.facts["hash"]),
            facts="\n".join(facts),
            parts="\n".join(parts),
            files="\n".join(files),
        )


def review(
    kept: StoredStudy,
    site: str,
    federation: str,
    policy: SitePolicy,
    usage: Usage,
    in_container: bool = False,
) -> Review:
    """Returns what a person must know to decide about a study.

    in_container: whether the site runs in a container, and this process outside it.
    """
    study = kept.study
    decision = kept.decision
    facts = {"study": study.name, "hash": kept.sha256, "site": site, "federation": federation}
    facts["state"] = kept.shown_state
    if decision is not None:
        facts["state"] += f" by {decision.by}, {minute_of(decision.decided_at)}"
    facts["data"] = (decision and decision.data) or "none; an approval names them"
    facts["task"] = study.task
    trains = not kept.only_validates
    varied = [*varied_lines(kept)]
    columns = [": ".join(filter(None, column_cells(one))) for one in study.columns]
    seed = kept.seed if policy.data.seed is None else policy.data.seed
    fixed_seed = (
        [] if seed is None else [f"The task's self.seed is {seed}, whatever seed a run has."]
    )
    packages = [*_packages(kept, in_container)]
    parts = {
        PURPOSE: _lines(study.purpose),
        NEEDS: [ROLES[role_of(kept, site)], _needed_data(study)],
        **({COLUMNS: columns} if columns else {}),
        **({"packages that the task needs": packages} if kept.packages else {}),
        **({VARIES: varied} if varied else {}),
        LEAVES: [*disclosure_lines(policy, trains, may_send_variates(study))],
        AMOUNT: [*amount_lines(kept, usage, policy)],
        PROTECTION: [*([] if trains else [NO_UPDATES]), *protection_lines(study)],
        ISOLATION: [describe_isolation(policy.code.sandbox)],
        "settings that every run must have": [*_settings(study), *fixed_seed],
        "what the organiser may still change": [
            *_MAY_CHANGE,
            *([_SCALES] if columns else []),
            *([] if fixed_seed else [_FREE_SEED]),
        ],
    }
    return Review(
        {name: escape_unprintable(text) for name, text in facts.items()},
        {heading: [*map(escape_unprintable, lines)] for heading, lines in parts.items()},
        {
            f"file {name} (SHA-256 {sha256})": [*map(escape_unprintable, _lines(study.files[name]))]
            for name, sha256 in hashes_of(study.code).items()
        },
    )


def column_cells(column: DeclaredColumn) -> tuple[str, str, str]:
    """Returns a column's name, its meaning, and the values that it may have."""
    values = ", ".join(column.categories or ["any identifier"])
    if column.range:
        values = f"{column.range[0]:.15g} to {column.range[1]:.15g} {column.unit}".rstrip()
    if column.file:
        values = ", ".join(_of_files(column))
    if column.may_be_empty:
        values += ", or empty"
    role = {"input": "", "target": " (to predict)", "group": " (no input)"}[column.role]
    return column.name, column.meaning, values + role


def _of_files(column: DeclaredColumn) -> Iterator[str]:
    yield "a volume in NIfTI" if column.file == "volume" else f"a {column.file}"
    yield from (f"{value} for {name}" for name, value in (column.labels or {}).items())
    if column.unit:
        yield f"in {column.unit}"
    if column.spacing:
        yield f"with a spacing of {column.spacing[0]:g} to {column.spacing[1]:g} mm"
    if column.reader:
        yield "that MONAI can load"
    if column.channels:
        yield f"with {format_count(column.channels, 'channel')}"
    if column.grid:
        yield f"on the grid of {column.grid}"


def packages_note(kept: StoredStudy, in_container: bool) -> str:
    """Returns what a person must do about the study's packages; "" if nothing."""
    if kept.packages and in_container:
        command = f"{INSIDE} studies /site {kept.sha256[:SHORT]}"
        return f"To see which packages the site's container lacks, run in its folder: {command}"
    if lacking := [
        escape_unprintable(package) for package in kept.packages if unmet_requirement(package)
    ]:
        return f"The site lacks {', '.join(lacking)}. Fluffle installs nothing by itself."
    return ""


def _packages(kept: StoredStudy, in_container: bool) -> Iterator[str]:
    for package in kept.packages:
        yield package if in_container else f"{package}: {unmet_requirement(package) or 'ok'}"
    if note := packages_note(kept, in_container):
        yield note


def _needed_data(study: Study) -> str:
    if names := [column.name for column in study.columns]:
        what = "a folder of scans" if has_files(study.columns) else "a table"
        return f"It needs {what} with the columns {format_names(names, 30)}."
    return "The study declares no columns. Its code reads the data that the approval names."


def _settings(study: Study) -> Iterator[str]:
    terms = study.fixed_terms
    for key, text in terms.items():
        is_idle = (key, text) == ("task.clients", "0")  # it only says that nothing is simulated
        if not (key == COLUMNS_KEY or is_idle):
            yield f"{key} = {text}"
    named = {".".join(key.split(".")[:2]) for key in (*terms, *study.varies)}
    for name, value in TrainingTable().model_dump(exclude_none=True).items():
        if f"training.{name}" not in named:
            yield f"training.{name} = {value_text(value)} (default)"
    rest = "All other keys of [task], [partition], [training] and [weights] keep their defaults"
    yield f"{rest}, except those that may vary." if study.varies else f"{rest}."


def _section(heading: str, lines: list[str], tag: str) -> str:
    items = "".join(f"<li>{escape(line)}</li>" for line in lines)
    return f"<h2>{escape(heading)}</h2>\n<{tag}>{items}</{tag}>"


def _lines(text: str) -> list[str]:
    """Returns the lines as Python divides them. A lone carriage return also ends a comment."""
    return re.split(r"\r\n|\r|\n", text.rstrip("\r\n"))


def escape_unprintable(text: str) -> str:
    """Returns the text with an escape for each character that would not simply be printed."""
    return "".join(c if c.isprintable() or c == "\t" else ascii(c)[1:-1] for c in text)
