"""``fluffle verify``: checks a run; prints the result and sets the exit code."""

from pathlib import Path
from typing import Annotated

import typer

from fluffle.commands import options
from fluffle.commands.summary import print_json
from fluffle.schemas import UserError


@options.credential_options
def verify(
    folder: Path,
    replay: Annotated[bool, typer.Option("--replay")] = False,
    url: Annotated[str, typer.Option("--broker")] = "",
    federation: str = "fluffle",
    json: options.OneObject = False,
) -> None:
    """Check that a run's record is complete and consistent. Exit code 1 means that there is a
    problem.

    replay: Also recompute every version from the stored updates.
    url: Also check the broker that the run uses.
    """
    raise typer.Exit(verify_run(folder, replay=replay, url=url, federation=federation, json=json))


def verify_run(folder: Path, *, replay: bool, url: str, federation: str, json: bool = False) -> int:
    """Check a run and print the result. Returns 1 if there is a problem, else 0.

    Raises: UserError if there is no run, no stored updates to replay, or no broker.
    """
    said: list[str] = []
    problems = _check(folder, replay, said)
    if url and not problems:
        problems = _check_broker(folder, url, federation, said)
    if json:
        print_json({"ok": not problems, "said": said, "problems": problems})
        return int(bool(problems))
    for line in said:
        typer.echo(line)
    if problems:
        typer.echo(f"wrong: {problems[0]}")
    if len(problems) > 1:
        typer.echo(f"and {len(problems) - 1} more problems, which may have the same cause")
    return int(bool(problems))


def _check(folder: Path, replay: bool, said: list[str]) -> list[str]:
    """Returns a line for each problem. Adds a line to ``said`` for each check without problems."""
    from fluffle.aggregator import verify as checks
    from fluffle.aggregator.ledger.facts.lost_states import lost_states
    from fluffle.aggregator.ledger.view import open_ledger, read_run_facts
    from fluffle.sweeps.plan import is_sweep

    if is_sweep(folder):
        raise UserError(f"{folder} contains a sweep. Name the folder of one of its runs.")
    with open_ledger(folder) as ledger:
        if problems := checks.verify(ledger):
            return problems
        now = read_run_facts(ledger)
        said.append(
            f"ok: {now.run_id} ({now.lapse or now.status}): {max(0, now.version)} versions from "
            f"{now.counted} updates, {sum(now.rejected.values())} rejected, "
            f"{now.duplicates} duplicates; {len(checks.CHECKS)} checks passed"
        )
        if lost := lost_states(ledger):
            said.append(f"note: {lost.possible_text()}")
        if replay:
            result = checks.replay(ledger)
            if result.problem is not None:
                return [result.problem]
            said.append(f"ok: {result}")
    return []


def _check_broker(folder: Path, url: str, federation: str, said: list[str]) -> list[str]:
    from fluffle.aggregator.ledger.view import open_ledger
    from fluffle.aggregator.verify import broker_state
    from fluffle.broker.admin.federation_state import inspect_federation

    view = inspect_federation(url, federation)
    with open_ledger(folder) as ledger:
        problems = list(broker_state.broker_mismatches(ledger, view))
        end = broker_state.unpublished_end(ledger, view)
        if end is not None:  # the run may have ended between the two reads
            view = inspect_federation(url, federation)
            end = broker_state.unpublished_end(ledger, view)
        problems += [] if end is None else [end]
        if not problems:
            said.append(f"ok: no problem is visible at {view.where}:")
        said += [f"  {line}" for line in broker_state.broker_facts(ledger, view)]
    return problems
