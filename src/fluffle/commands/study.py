"""``fluffle study``: the organiser proposes studies, and sees who has approved them."""

import logging
import os
import time
from dataclasses import asdict
from typing import Annotated

import typer

from fluffle.base.errors import UserError, printable
from fluffle.commands import options
from fluffle.commands.study_table import table
from fluffle.commands.summary import print_json
from fluffle.commands.sweep import Cases, Draws, Grids, Ranges, grid_of

app = typer.Typer(
    name="study",
    help="Propose a study to sites, see who has approved, and get its table.",
    no_args_is_help=True,
)


@app.command(cls=options.Command)
@options.credential_options
def propose(
    file: options.ExperimentFile,
    url: options.BrokerUrl,
    purpose: Annotated[str, typer.Option()],
    settings: options.Settings = None,
    federation: str = "fluffle",
    trainings: Annotated[int | None, typer.Option(min=1, max=2**53)] = None,
    grid: Grids = None,
    cases: Cases = None,
    ranges: Ranges = None,
    random: Draws = None,
    seeds: Annotated[int, typer.Option(min=1)] = 1,
) -> None:
    """Send an experiment's task files and training settings to its sites, for their approval.

    Connect as the aggregator's user. Sites that are away get the proposal when they are back. It
    names the packages in the requirements.txt beside the experiment.

    purpose: What the study is for. The people at the sites read this text.
    trainings: How many trainings each site is asked to approve, for all runs together. Default:
        twice what all runs plan.
    grid: The values that a key may have, as in fluffle sweep. One approval covers them all.
    cases: One combination of settings, as in fluffle sweep.
    ranges: The lowest and the highest value that a key may have.
    random: How many settings the sweep will choose from --range and --grid.
    seeds: How many seeds the sweep will have.
    """
    from fluffle.base import logs
    from fluffle.broker.admin.organiser_letters import letters_to_sites, send_to_sites
    from fluffle.config.lookup import changed_source, load_source
    from fluffle.config.task_defaults import require_learning_rate
    from fluffle.organiser.studies.run_series import as_first_proposed, proposals_of
    from fluffle.schemas.experiment import log as experiment_log
    from fluffle.schemas.study.proposals import Proposal
    from fluffle.sweeps.as_study import study_of_sweep

    with (
        logs.deduplicate_logs(experiment_log),
        logs.deduplicate_logs(logging.getLogger("fluffle.organiser.studies.proposals")),
    ):
        _, code = load_source(file, settings or [], os.environ)  # its errors name the file
        document, _ = changed_source(file, settings or [], os.environ)
        chosen = grid_of(document, grid, cases, ranges, random)
        study, runs = study_of_sweep(document, chosen, random, seeds, code, purpose)
    require_learning_rate(runs[0], code)
    earlier = letters_to_sites(url, federation, Proposal)
    for proposal in proposals_of(study, runs, code, trainings):
        send_to_sites(url, federation, as_first_proposed(proposal, earlier))
        use = f"for {proposal.trainings} trainings" if proposal.trainings else "only to validate"
        typer.echo(f"proposed the study {study.name} to {', '.join(proposal.sites)}, {use}")
    for key, variation in study.varies.items():
        typer.echo(f"may vary: {key} = {variation}")
    typer.echo(f"files: {', '.join(study.files)}")
    if proposal.packages:
        typer.echo(f"packages: {', '.join(proposal.packages)}")
    typer.echo(f"hash: {study.sha256}")


@app.command(cls=options.Command)
@options.credential_options
def retract(
    study: Annotated[str, typer.Argument(metavar="HASH")],
    url: options.BrokerUrl,
    federation: str = "fluffle",
) -> None:
    """Take back a proposal, so that sites no longer have to decide. Approvals still hold.

    study: The study's hash, or at least its first 12 digits.
    """
    from fluffle.broker.admin.organiser_letters import send_to_sites
    from fluffle.organiser.studies.proposals import polls, without_proposal
    from fluffle.schemas.study.proposals import Retraction
    from fluffle.worker.tasks.task_hash_check import SHORT

    found = polls(url, federation)
    known = {poll.study.sha256: poll.answers for poll in found}
    known |= without_proposal(url, federation, found)
    hashes = [sha256 for sha256 in known if sha256.startswith(study)]
    if len(hashes) != 1 or len(study) < SHORT:
        raise UserError(
            f"{printable(study, 64)} is not the hash of one study. Give at least {SHORT} digits, "
            "as fluffle study status shows them."
        )
    send_to_sites(url, federation, Retraction(study=hashes[0], sent_at=time.time()))
    typer.echo(f"retracted the proposal of {hashes[0][:SHORT]}")
    if sites := [site for site, one in known[hashes[0]].items() if one.state == "approved"]:
        typer.echo(f"It stays approved at {', '.join(sites)}: only a site can withdraw.")


app.command(cls=options.Command)(table)


@app.command(cls=options.Command)
@options.credential_options
def status(
    url: options.BrokerUrl, federation: str = "fluffle", json: options.OneObject = False
) -> None:
    """Show the proposed studies, what each site has decided, and its newest released error."""
    from fluffle.broker.admin.organiser_letters import letters_from_sites
    from fluffle.organiser.studies.proposals import (
        NO_ANSWER,
        other_releases,
        polls,
        without_proposal,
    )
    from fluffle.schemas.study.proposals import ReleasedError
    from fluffle.worker.tasks.task_hash_check import SHORT

    found = polls(url, federation)
    others = without_proposal(url, federation, found)
    errors = letters_from_sites(url, federation, ReleasedError)
    for line in other_releases(url, federation):
        typer.echo(line, err=True)
    if json:
        studies = [
            {
                "sha256": poll.study.sha256,
                **poll.study.model_dump(include={"name", "task", "purpose"}),
                **({"retracted": True} if poll.is_retracted else {}),
                "sites": {site: asdict(answer) for site, answer in poll.answers.items()},
            }
            for poll in found
        ]
        unnamed = [
            {"sha256": sha256, "sites": {site: asdict(one) for site, one in answers.items()}}
            for sha256, answers in others.items()
        ]
        released = {site: error.model_dump() for site, error in errors.items()}
        more = {"without_proposal": unnamed, "released_errors": released}
        print_json({"studies": studies, **{key: one for key, one in more.items() if one}})
        return
    if not found and not others:
        typer.echo(
            "The broker knows of no study. To propose one, run fluffle study propose. If the "
            "broker has lost its data, the sites' approvals still hold, and that command shows "
            "them here again."
        )
    listed = {
        f"{poll.study.name} ({poll.study.sha256[:SHORT]}), {poll.study.task}"
        + (", retracted" if poll.is_retracted else ""): poll.answers
        for poll in found
    }
    for sha256, answers in others.items():
        listed[f"{sha256[:SHORT]}: the broker no longer has the proposal; decisions hold"] = answers
    for heading, answers in listed.items():
        typer.echo(heading)
        width = max(map(len, answers), default=0)
        for site, answer in answers.items():
            reason = f": {answer.reason}" if answer.reason else ""
            typer.echo(f"  {site:{width}}  {answer.state}{reason}")
    for site, error in errors.items():
        typer.echo(f"{site} has released an error of run {error.run_id}:")
        typer.echo(f"  {printable(error.text, 2000)}")
    if any(answer.state == NO_ANSWER for poll in found for answer in poll.answers.values()):
        typer.echo(
            "A site answers while fluffle site join runs, but not during a training. It needs its "
            "own user on the broker, from fluffle site invite."
        )
