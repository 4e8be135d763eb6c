"""``fl.run``, ``fl.load`` and the other functions for whole runs."""

from __future__ import annotations

import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluffle.aggregator.ledger.client_rows import stored_names
from fluffle.base import logs
from fluffle.base.command_lines import called_from_python
from fluffle.base.errors import OneLine
from fluffle.config.python_arguments import Source, resolve
from fluffle.config.task_defaults import Folders
from fluffle.plugins.user_code import forget_changed
from fluffle.results.missing_libraries import warn_of_missing
from fluffle.results.run_folders import run_folder
from fluffle.run_object import Run, keep_task
from fluffle.runner.launch import launch
from fluffle.runner.placement import Placement
from fluffle.schemas import ClientUpdate, Tensors, UserError
from fluffle.sweeps.plan import is_sweep
from fluffle.worker.data import reader_log, readings
from fluffle.worker.tasks.registry import data_at, given_data

if TYPE_CHECKING:
    from fluffle.monitor.tracking import Tracker
    from fluffle.sweeps.sweep import Sweep

_log = logging.getLogger(__name__)

#: Allows one run at a time. Keras and users' tasks draw from random generators that the whole
#: process shares, so a second run could change the results of the first one.
_ONE = threading.Lock()


class Stopped(OneLine, KeyboardInterrupt):
    """The ``KeyboardInterrupt`` that ``fl.run`` raises after Ctrl-C.

    To resume the run, repeat the call with its folder as ``out``.

    Attributes:
        run: The unfinished ``Run``.
    """

    def __init__(self, run: Run) -> None:
        versions = run.experiment.experiment.versions
        super().__init__(
            f"Stopped at version {run.summary['versions']} of {versions}. "
            f"To continue, repeat the call with out={str(run.folder)!r}."
        )
        self.run = run


def run(
    source: Source = {},  # noqa: B006 never changed
    /,
    *,
    out: str | Path | None = None,
    clock: str = "real",
    broker: str = "embedded",
    workers: int = 0,
    slots: int = 0,
    cluster: Any = None,
    hosts: str | Path | None = None,
    initial: str | Path | Tensors | list[Any] | None = None,
    data: str | Path | None = None,
    code: str | Path | None = None,
    trackers: Sequence[Tracker] = (),
    progress: bool = True,
    accept_changes: bool = False,
    **overrides: Any,
) -> Run:
    """Run an experiment, or resume it, and wait until it has ended.

    Args:
        source: The path of an experiment file, the name of a built-in experiment such as "mnist", a
            dict of the file's tables, or an ``Experiment``. Without it, every key that is not in
            ``overrides`` has its default.
        out: The run folder. If it contains an unfinished run of this experiment, that run is
            resumed. A finished run is returned as it is, unless you raise ``versions``. Default:
            ``runs/NAME-DATE-TIME``.
        clock: "real" or "virtual". Under the virtual clock, the clients still train, but Fluffle
            computes how long slow devices and networks would take instead of waiting for them.
        broker: What carries the messages: "embedded" for queues in this process, "local" for a
            private RabbitMQ node that Fluffle starts, or a URL such as "amqp://host".
        workers: The number of worker processes. With 0, clients train in threads of this process.
        slots: The number of clients that each worker trains at the same time. 0 means as many as
            the cores allow. Under the virtual clock, each slot of a worker process is itself a
            process, and 0 then means one.
        cluster: A Dask cluster on which the clients train, as an address or a ``Client``. It needs
            the virtual clock.
        hosts: A file with one SSH destination on each line. These machines train the clients, with
            a worker for each GPU (docs/hosts.md).
        initial: The weights with which the run begins: a file (.keras, .h5, .safetensors, .pt or
            .npz), an adapter of PEFT, the result of ``Run.weights`` or of Keras's ``get_weights``,
            or a ``state_dict`` of PyTorch. Default: the weights of the task's model.
        data: The file or folder that the task reads as ``self.data_dir``. Default: the folder of
            the task's file.
        code: The folder of the Python files that the experiment names. Default: the folder of the
            experiment file.
        trackers: Objects that receive the run's metrics while it runs. Each has the methods
            ``open``, ``write`` and ``close`` (docs/extending.md).
        progress: Whether to show the run's progress in a terminal or a notebook.
        accept_changes: Whether to continue the run in ``out`` although its code or its data have
            changed.
        **overrides: Keys of the experiment, such as ``quorum=5``, which replace those of
            ``source``. The command ``fluffle keys`` explains them. If several tables have a key,
            name its table too, as in ``**{"task.name": "mnist-cnn"}``. The value ``None`` removes a
            key. ``task``, ``strategy``, ``algorithm`` and ``partition`` also accept a class.
            ``learning_rate`` also accepts a function that gets the version from which a client
            starts, beginning with 0, and returns the rate.

    Returns:
        The ``Run``, with its metrics and its model.

    Raises:
        UserError: If a setting, the task or its data cannot be used, or if the run fails. The
            message names the cause and the remedy.
        Stopped: After Ctrl-C. To resume the run, repeat the call with its folder as ``out``.

    Example:
        >>> import fluffle as fl
        >>> run = fl.run(task="digits-lr", clients=4, versions=3, clock="virtual")
        >>> run.status, run.summary["versions"]
        ('finished', 3)
    """
    from fluffle.aggregator.run_context import RunContext
    from fluffle.base.tracebacks import noting_failures
    from fluffle.monitor.decline_warning import decline_in, decline_warning
    from fluffle.monitor.participation_warnings import participation_warnings, with_names
    from fluffle.monitor.terminal_display import Display

    _refuse_second_import()
    warn_of_missing()
    resolved = resolve(source, overrides, None if code is None else Path(code), Folders(data, out))
    if clock == "real" and (workers or hosts or broker != "embedded") and resolved.is_here:
        raise UserError(
            "This Python process defines a class that the experiment uses, and workers in other "
            "processes cannot load it. Move the class to a file, such as my_task.py, and pass "
            "'my_task.py:MyTask' instead of the class."
            + ("" if hosts else " Or remove the argument broker, and pass clock='virtual'.")
        )
    if isinstance(initial, list):  # the result of Keras's get_weights
        initial = {f"arr_{number}": array for number, array in enumerate(initial)}
    if not isinstance(initial, str | Path | Mapping | None):
        raise UserError(
            f"initial must be a file or the result of Run.weights, not a {type(initial).__name__}. "
            "To begin with a model in memory, save it with model.save('model.keras'), and pass "
            "initial='model.keras'. For PyTorch, pass initial=model.state_dict()."
        )
    placement = Placement(broker, workers=workers, slots=slots, cluster=cluster)
    placement = placement.on_hosts(hosts)
    trackers = _usable([*trackers])
    name = resolved.experiment.experiment.name
    with (
        run_folder(Path(out) if out else None, name) as folder,
        _exclusive_run(),
        data_at(None if data is None else Path(data)),
        logs.command_logging("info", "text")
        if progress and not logs.is_logging_set_up()
        else nullcontext(),
        Display(name, quiet=not progress) as display,
        noting_failures() as failures,
    ):
        summary = launch(
            RunContext(
                resolved.experiment,
                folder,
                code=resolved.code,
                clock=clock,
                accept_changes=accept_changes,
            ),
            display,
            placement,
            initial=Path(initial) if isinstance(initial, str | Path) else initial,
            trackers=trackers,
        )
        made = Run(folder, code=resolved.code, data=given_data())
        keep_task(made, resolved.experiment.task.name)
    if summary["status"] == "stopped":
        raise Stopped(made)
    if summary["status"] == "failed":
        raise UserError(f"The run failed: {summary['detail']}") from failures.first
    decline = decline_warning(decline_in(summary), made.folder)
    with logs.as_python_warnings():
        named = with_names(summary, stored_names(made.folder))
        for warning in filter(None, [*participation_warnings(named), decline]):
            _log.warning("%s", warning)
    return made


def _refuse_second_import() -> None:
    """A process of ``multiprocessing`` imports the script again, under this name."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if (frame.f_code.co_name, frame.f_globals.get("__name__")) == ("<module>", "__mp_main__"):
            raise UserError(
                "multiprocessing has imported this script again, which would start a second run. "
                'Put the call of fl.run under if __name__ == "__main__":'
            )


def _usable(trackers: Sequence[Tracker]) -> list[Tracker]:
    """Warn of names and classes among the trackers; returns the others."""
    others = [one for one in trackers if isinstance(one, str | type)]
    if others:
        with logs.as_python_warnings():
            _log.warning(
                f"trackers takes objects with open, write and close, so {others[0]!r} gets no "
                "curves. For TensorBoard, MLflow or W&B, see fluffle run --help."
            )
    return [one for one in trackers if one not in others]


def one_turn(
    source: Source = {},  # noqa: B006 never changed
    /,
    *,
    client: int | str = 0,
    initial: str | Path | Tensors | None = None,
    data: str | Path | None = None,
    code: str | Path | None = None,
    **overrides: Any,
) -> ClientUpdate:
    """Train one client once, so that you can debug or profile a task.

    The training runs in the calling thread, and stores nothing. An error in your own code reaches
    you unchanged, with its traceback.

    Args:
        source: The experiment, as for ``fl.run``.
        client: The number of the client that trains. The first is 0.
        initial, data, code, **overrides: As for ``fl.run``.

    Returns:
        The ``ClientUpdate`` that the client would send.

    Raises:
        UserError: If a setting, the task or its data cannot be used.

    Example:
        >>> import fluffle as fl
        >>> update = fl.one_turn(task="digits-lr", clients=10, client=3)
        >>> update.client, update.examples
        ('3', 129)
    """
    from fluffle.runner import one_turn as turns

    resolved = resolve(source, overrides, None if code is None else Path(code), Folders(data))
    start = Path(initial) if isinstance(initial, str | Path) else initial
    with _exclusive_run(), data_at(None if data is None else Path(data)):
        return turns.one_turn(resolved.experiment, resolved.code, str(client), start)


def baselines(
    *runs: str | Path | Run | Sweep,
    clients: int = 10,
    turns: int | None = None,
    initial: str | Path | Tensors | None = None,
    data: str | Path | None = None,
) -> list[dict[str, Any]]:
    """Compare finished runs with training on pooled data, and with each client training alone.

    The results are stored with each run. Its figures, its tables and ``Run.clients`` then show
    them.

    Args:
        *runs: Runs or sweeps, or their folders.
        clients: How many clients train alone. If a run has more, they are chosen at random.
        turns: The number of turns (local trainings) of each baseline. By default, a baseline does
            about as much work as the run.
        initial: The weights with which the runs began, if ``fl.run`` had this argument.
        data: The new path of the task's data, if they were moved after the run.

    Returns:
        A list with three dicts of metrics for each run. Their entry ``trained_as`` is "federated",
        "pooled" or "alone".

    Raises:
        UserError: If a run has not finished, was trained by sites or by a Flower app, uses
            ``weights.keep``, or began with given weights and ``initial`` is missing.
    """
    from fluffle.runner.baselines import BaselineOptions, check_has_baselines, train_baselines
    from fluffle.sweeps.results import run_folders

    start = Path(initial) if isinstance(initial, str | Path) else initial
    wanted = BaselineOptions(clients, turns, start, None if data is None else Path(data).resolve())
    folders = run_folders([Path(r) if isinstance(r, str | Path) else r.folder for r in runs])
    if not folders:
        raise UserError("There is nothing to compare yet: no run in these folders has a version.")
    for folder in folders:
        check_has_baselines(folder, wanted)
    with (
        _exclusive_run(),
        nullcontext() if logs.is_logging_set_up() else logs.command_logging("info", "text"),
    ):
        return [row for folder in folders for row in train_baselines(folder, wanted)]


@contextmanager
def _exclusive_run() -> Iterator[None]:
    """Inside this context, no other run can start in this process."""
    if not _ONE.acquire(blocking=False):
        raise UserError(
            "This process is already running an experiment. Wait until the experiment ends, or "
            "start another process."
        )
    try:
        forget_changed()
        with called_from_python():
            yield
    except Exception:
        reader_log.drop_waiting()
        raise
    finally:
        readings.end_run()
        _ONE.release()


def load(
    folder: str | Path,
    *,
    code: str | Path | None = None,
    data: str | Path | None = None,
    accept_changes: bool = False,
    model: Any = None,
    preprocess: Callable[[Any], Any] | None = None,
) -> Run:
    """Open a run that is stored in a folder, whether it has finished or not.

    Args:
        folder: The run folder.
        code: The folder of the task's file. A run of release 0.2.0 or earlier needs it to build its
            model. Later runs have a copy of their code.
        data: The new path of the task's data, if they were moved after the run.
        accept_changes: Whether to build the model from the files in ``code`` although they have
            changed since the run.
        model: The model, or a function that makes it. Pass it if the model's class is defined in
            the script that started the run. A copy of this model gets the run's weights.
        preprocess: The task's ``preprocess``, if it is defined in that script. ``Run.predict``
            needs it.

    Returns:
        The ``Run``.

    Raises:
        UserError: If the folder contains no run. To open a sweep, use ``fl.Sweep(folder)``.

    Example:
        >>> import fluffle as fl
        >>> _ = fl.run(task="digits-lr", versions=1, clock="virtual", out="runs/first")
        >>> fl.load("runs/first").status
        'finished'
    """
    if is_sweep(Path(folder)):
        raise UserError(
            f"{folder} contains a sweep. fl.Sweep({str(folder)!r}) opens all of its runs."
        )
    return Run(
        folder,
        code=code or os.environ.get("FLUFFLE_TASK"),
        data=data,
        model=model,
        preprocess=preprocess,
        accept_changes=accept_changes,
    )
