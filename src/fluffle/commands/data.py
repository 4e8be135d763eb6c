"""``fluffle data``: lists, fetches and shows data sets."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fluffle.base.errors import UserError
from fluffle.base.output_files import check_output_file
from fluffle.commands import options
from fluffle.commands.summary import print_json
from fluffle.schemas import Experiment
from fluffle.worker import datasets

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fluffle.results.label_heatmap import Shares

app = typer.Typer(name="data", help="Data sets.", no_args_is_help=True)

#: The data set that is generated instead of fetched.
_SYNTHETIC = "synthetic"

Name = Annotated[str, typer.Argument(help="A name from `fluffle data list`.")]


@app.command("list", cls=options.Command)
def data_list(json: options.OneObject = False) -> None:
    """List the data sets, and which ones this machine has."""
    if json:
        found = [
            {"name": recipe.name, "summary": recipe.summary, "path": str(path) if path else None}
            for recipe, path in datasets.describe()
        ]
        print_json({"datasets": found})
        return
    for recipe, path in datasets.describe():
        where = str(path) if path else f"not on this machine: fluffle data fetch {recipe.name}"
        typer.echo(f"{recipe.name:16} {recipe.summary}\n{'':16} {where}")
    typer.echo(f"{_SYNTHETIC:16} synthetic(alpha, beta): generated for each run")


@app.command("fetch", cls=options.Command)
def data_fetch(name: Name, brought: Annotated[Path | None, typer.Option("--from")] = None) -> None:
    """Fetch a data set and check it.

    brought: Read this file or folder instead of downloading.
    """
    from fluffle.monitor.terminal_display import Display

    with Display(name) as display:
        path = datasets.fetch(name, display.fetching, brought)
    typer.echo(f"{name}: {path}")


@app.command("show", cls=options.Command)
def data_show(
    name: Name,
    partition: str = "",
    clients: Annotated[int, typer.Option(min=0)] = 0,
    settings: options.Settings = None,
    out: Path | None = None,
    json: options.OneObject = False,
) -> None:
    """Show how many examples of each label each client gets.

    partition: The partition to show (partition.kind). Default: natural if the data have owners,
        otherwise iid.
    clients: The number of clients (task.clients). 0: one client for each owner if the
        partition is natural; otherwise 10 clients.
    out: Save the heat map in this file: .svg, .pdf or .png.
    """
    from fluffle.monitor.terminal_display import Display
    from fluffle.results.label_heatmap import as_text, draw

    if out is not None:
        if not out.suffix:  # Matplotlib would add an ending, and so write another file
            raise UserError(f"--out {out} has no ending. Add .svg, .pdf or .png.")
        check_output_file(out, [".svg", ".pdf", ".png"], "--out")
    with Display(name) as display:
        shares = _shares(name, partition, clients, settings or [], display.fetching)
    if json:
        table = {"labels": list(shares.labels), "examples": shares.sizes.tolist()}
        print_json({"title": shares.title, **table, "counts": shares.counts.T.tolist()})
    else:
        typer.echo(as_text(shares))
    if out is not None:
        draw(shares, out)
        if not json:
            typer.echo(f"drawn: {out}")


def _shares(
    name: str, kind: str, clients: int, settings: list[str], progress: datasets.Progress
) -> Shares:
    from fluffle.config.experiment_file import load_experiment
    from fluffle.results.label_heatmap import Shares, describe
    from fluffle.worker.data.partitions import partition

    chosen = [f"partition.kind='{kind}'"] if kind else []
    chosen += [f"task.clients={clients}"] if clients else []
    if name == _SYNTHETIC:
        chosen.append("task.name='synthetic-lr'")
    experiment = load_experiment(None, [*settings, *chosen], os.environ)
    data, classes = _data(name, experiment, progress)
    if not kind and "kind" not in experiment.partition.model_fields_set:
        kind = "iid" if data.owner_train is None else "natural"
    table = experiment.partition.model_copy(update={"kind": kind} if kind else {})
    if not clients and "clients" not in experiment.task.model_fields_set:
        owners: NDArray[Any] | None = data.owner_train
        clients = 10 if owners is None or table.kind != "natural" else len(set(owners.tolist()))
    clients = clients or experiment.task.clients
    seed = experiment.experiment.seed
    parts = partition(table, data.y_train, clients, seed, data.owner_train)
    return Shares.of(f"{name}, {describe(table)}, {clients} clients", data.y_train, parts, classes)


def _data(
    name: str, experiment: Experiment, progress: datasets.Progress
) -> tuple[datasets.Dataset, tuple[str, ...]]:
    if name == _SYNTHETIC:
        from fluffle.worker.tasks.built_in.synthetic import SyntheticLr

        task = SyntheticLr.of(experiment.task, experiment.partition, experiment.experiment.seed)
        return task.arrays, tuple(map(str, range(datasets.synthetic.CLASSES)))
    return datasets.load(name, progress), datasets.recipe(name).classes
