"""``fluffle study``: the organiser proposes studies, and sees who has approved them."""

from __future__ import annotations

import os
import time
from dataclasses import asdict
from typing import Annotated

import typer

from fluffle.commands import options
from fluffle.commands.summary import print_json

app = typer.Typer(
    name="study", help="Propose a study to sites, and see who has approved.", no_args_is_help=True
)


@app.command(cls=options.Command)
@options.secure
def propose(
    file: options.ExperimentFile,
    url: options.BrokerUrl,
    purpose: Annotated[str, typer.Option()],
    settings: options.Settings = None,
    federation: str = "fluffle",
    trainings: Annotated[int | None, typer.Option(min=1, max=2**53)] = None,
) -> None:
    """Send an experiment's task files and training settings to its sites, for their approval.

    Connect as the aggregator's user. Sites that are away get the proposal when they are back. It
    names the packages in the requirements.txt beside the experiment.

    purpose: What the study is for. The people at the sites read this text.
    trainings: How many trainings each site is asked to approve, for all runs together. Default:
        twice experiment.versions.
    """
    from fluffle.broker.admin.post_office import send_to_sites
    from fluffle.config.lookup import load_source
    from fluffle.config.task_defaults import warn_of_unset_keys
    from fluffle.schemas.studies import Proposal
    from fluffle.sites.proposals import packages_to_name, study_of

    experiment, code = load_source(file, settings or [], os.environ)
    warn_of_unset_keys(experiment, code)
    study = study_of(experiment, code, purpose)
    sites = tuple(experiment.residents)
    trainings = trainings or 2 * experiment.experiment.versions  # a site may repeat a version
    seed = experiment.experiment.seed
    packages = packages_to_name(code)
    proposal = Proposal(
        study=study,
        sites=sites,
        sent_at=time.time(),
        trainings=trainings,
        seed=seed,
        packages=packages,
    )
    send_to_sites(url, federation, proposal)
    typer.echo(f"proposed the study {study.name} to {', '.join(sites)}, for {trainings} trainings")
    typer.echo(f"files: {', '.join(study.files)}")
    if packages:
        typer.echo(f"packages: {', '.join(packages)}")
    typer.echo(f"hash: {study.sha256}")


@app.command(cls=options.Command)
@options.secure
def status(
    url: options.BrokerUrl, federation: str = "fluffle", json: options.OneObject = False
) -> None:
    """Show the proposed studies, and what each site has decided."""
    from fluffle.sites.proposals import NO_ANSWER, polls, without_proposal
    from fluffle.worker.tasks.same_task import SHORT

    found = polls(url, federation)
    others = without_proposal(url, federation, found)
    if json:
        studies = [
            {
                "sha256": poll.study.sha256,
                **poll.study.model_dump(include={"name", "task", "purpose"}),
                "sites": {site: asdict(answer) for site, answer in poll.answers.items()},
            }
            for poll in found
        ]
        unnamed = [
            {"sha256": sha256, "sites": {site: asdict(one) for site, one in answers.items()}}
            for sha256, answers in others.items()
        ]
        print_json({"studies": studies, **({"without_proposal": unnamed} if unnamed else {})})
        return
    if not found and not others:
        typer.echo(
            "The broker knows of no study. To propose one, run fluffle study propose. If the "
            "broker has lost its data, the sites' approvals still hold, and that command shows "
            "them here again."
        )
    listed = {
        f"{poll.study.name} ({poll.study.sha256[:SHORT]}), {poll.study.task}": poll.answers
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
    if any(answer.state == NO_ANSWER for poll in found for answer in poll.answers.values()):
        typer.echo(
            "A site answers while fluffle site join runs, but not during a training. It needs a "
            "newer Fluffle than 0.2.0, and its own user on the broker, from fluffle site invite."
        )
