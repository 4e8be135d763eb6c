"""``fluffle doctor``: shows what this machine has and lacks."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluffle.commands import options

if TYPE_CHECKING:
    from fluffle.doctor import Finding

_MARKS = {"ok": ("✓", "green"), "lack": ("✗", "yellow"), "note": ("·", "dim")}


@options.credential_options
def doctor(
    url: Annotated[str, typer.Option("--broker", envvar="FLUFFLE_BROKER")] = "",
    federation: str = "fluffle",
    api: str = "",
    parameters: Annotated[int, typer.Option(min=0)] = 0,
    out: Path = Path("runs"),
    as_json: options.OneObject = False,
) -> None:
    """Show what this machine has, what it lacks, and how to get it.

    url: Also check the broker with this URL.
    api: The broker's management API, if it is not http://HOST:15672.
    parameters: Check whether the broker accepts a model with this many float32 parameters.
    out: The folder for runs.
    as_json: Print the result as one JSON object.
    """
    from fluffle.doctor import examine, troubles

    findings = examine(options.broker_of(url), federation, out, api, parameters)
    answers = troubles(findings)
    lacking = [finding.name for finding in findings if finding.status == "lack"]
    if as_json:
        checks = {finding.name: asdict(finding) for finding in findings}
        found = {"checks": checks, "troubles": answers, "lacking": lacking}
        typer.echo(json.dumps(found, indent=2))
    else:
        _show(findings, answers, lacking)


def _show(findings: list[Finding], troubles: dict[str, str], lacking: list[str]) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console(highlight=False)
    here = Table.grid(padding=(0, 2, 0, 0))
    for finding in findings:
        mark, style = _MARKS[finding.status]
        said = Text(finding.found)
        if finding.get:
            said.append(f"\n→ {finding.get}", "cyan" if finding.status == "lack" else "dim")
        here.add_row(Text(mark, style), Text(finding.name, "bold"), said)
    console.print(here)
    console.print()
    answers = Table.grid(padding=(0, 2, 0, 0))
    for trouble, answer in troubles.items():
        answers.add_row("?", Text(trouble, "bold"), Text(answer))
    console.print(answers)
    console.print()
    console.print(f"missing:  {', '.join(lacking)}" if lacking else "nothing is missing")
