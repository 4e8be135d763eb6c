"""``fluffle export``: writes a run's results for other programs."""

from pathlib import Path
from typing import Annotated

import typer

from fluffle.commands import options


def export(
    context: typer.Context,
    folder: Path,
    kind: Annotated[str, typer.Option("--format")] = "keras",
    version: str | None = None,
    out: Path | None = None,
    client: str | None = None,
    task: options.Task = None,
    data: options.Data = None,
) -> None:
    """Write a run's model for Keras, TensorFlow, PyTorch or NumPy, or its metrics as a table.

    kind: Weights as keras, saved_model, safetensors (PyTorch), peft (an adapter) or npz; metrics as
        csv or jsonl. Without this option, an ending of --out such as .npz chooses the format, or
        else the task's framework.
    version: The version: last, best (the best evaluated version) or a number. Default: the
        run's result, which is the last version, or with experiment.patience the best one.
    out: Output path. Default: in the run folder, such as model.keras.
    client: Export this client's own model. A run in which clients keep weights (weights.keep)
        needs this option.
    """
    from fluffle.base.logs import redirect_logs, to_stderr
    from fluffle.results import export as exports
    from fluffle.results.model_loading import SourcePaths
    from fluffle.results.result_measurement import measure_stored_result

    source = context.get_parameter_source("kind")
    is_open = source is not None and source.name == "DEFAULT"
    if is_open:
        kind = exports.format_of(out)
    if kind in ("keras", "saved_model", "safetensors", "peft"):
        options.use_task(task, data, 1)
    places = SourcePaths(data=data, accept_changes=task is not None)
    with redirect_logs(to_stderr):  # stdout contains only the path
        if is_open and out is None:
            kind = exports.usual_format(folder, places)
        path = exports.export(folder, kind, version, out, client, places)
        if version is None and task is None and kind not in ("csv", "jsonl"):
            measure_stored_result(folder, places)
    typer.echo(path)
