"""Starts a site's child as ``site.toml`` and the policy say.

A launcher's time in a queue does not count towards the policy's ``time_limit_s``. A request for
statistics needs a job, too, and a site that stops cancels its job. If the organiser abandons a run
without ending it, the child stays until the next run, a withdrawal, or a restart of the site.
"""

import logging
import os
import shlex
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from fluffle.plugins.code_files import CodeFiles
from fluffle.plugins.task_hash import task_files
from fluffle.plugins.user_code import locate_class
from fluffle.schemas import UserError
from fluffle.site.training_process.hidden_files import files_named_in, links_in
from fluffle.site.training_process.process import LAUNCHER_RULE, ChildProcess, Launch
from fluffle.site.training_process.protocol import Child, Failure, Fetched, FetchModels, TaskSource
from fluffle.site.training_process.sandbox import SCRATCH, Sandbox
from fluffle.worker.files.reading_summary import format_names
from fluffle.worker.training.progress import WorkPhase, meanwhile

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Launcher:
    """What a site's people have set up for its children."""

    launch: Launch = Launch()  # noqa: RUF009 immutable
    #: The site's folder, which a sandbox hides.
    folder: Path | None = None
    #: Further folders that a sandbox shows.
    libraries: tuple[str, ...] = ()

    def start(
        self,
        source: TaskSource,
        sandbox: bool,
        hub_models: tuple[str, ...],
        check: Callable[[], None],
    ) -> Child:
        """Returns a child that has loaded nothing yet. Raises: UserError if it does not start.

        check: as in ``Child.ask``.
        """
        launch = self.launch
        fetched = _fetch(hub_models, check) if hub_models and (sandbox or launch.launcher) else None
        launch = launch._replace(
            sandbox=self._sandbox(source, fetched) if sandbox else None, is_offline=bool(fetched)
        )
        return _start(launch, check)

    def start_without_task(self, sandbox: bool) -> Child:
        """Like ``start``, but a sandbox shows neither code nor data."""
        empty = self._empty_sandbox() if sandbox else None
        return _start(self.launch._replace(sandbox=empty), lambda: None)

    def _empty_sandbox(self) -> Sandbox:
        hidden = (str(self.folder.resolve()),) if self.folder else ()
        return Sandbox(hidden=hidden, libraries=self.libraries)

    def _sandbox(self, source: TaskSource, fetched: Fetched | None) -> Sandbox:
        assert source.task is not None, "a site with a policy names its task's file"
        code = locate_class(source.task, Path())[0].parent
        data = source.data or code
        empty = self._empty_sandbox()
        hidden = [*map(Path, empty.hidden)]
        if data.resolve() in (*hidden, Path("/"), Path(SCRATCH)):
            raise UserError(
                f"the data are the whole folder {data}, which the sandbox hides. Put them into a "
                "folder of their own, and name it in the approval, or as data in site.toml."
            )
        links = links_in(data, hidden)
        own_files = {} if source.study else files_of(source)
        _warn_of_hidden_files(links.leaving, files_named_in(own_files, code, data))
        # Only single files, because the task may lie beside the site's keys.
        files = [code / name for name in (*files_of(source), *source.modules)]
        readable = [data, *links.entrances, *files, *(fetched.paths if fetched else ())]
        cache = str(fetched.cache) if fetched else ""
        return empty._replace(readable=tuple(map(os.path.abspath, readable)), hub_cache=cache)


def _start(launch: Launch, check: Callable[[], None]) -> Child:
    if not launch.launcher:
        return ChildProcess(launch, check)
    _log.info(f"waiting for the job of `{shlex.join(launch.launcher)}`. {LAUNCHER_RULE}")
    with meanwhile(WorkPhase.QUEUE):
        child = ChildProcess(launch, check)
    _log.info("the job has begun")
    return child


def _warn_of_hidden_files(links: list[str], files: list[str]) -> None:
    if links:
        _log.warning(
            f"the task will not see {format_names(links)}, because the sandbox follows no link out "
            "of the data. Move or mount the targets into the data, or name a folder that has both."
        )
    if files:
        _log.warning(
            f"the task's code names {format_names(files)}, which the sandbox hides. If the task "
            "needs such a file, move it into the data, and read it from self.data_dir."
        )


def files_of(source: TaskSource) -> CodeFiles:
    """Returns the task's file, and the local modules that it imports."""
    if source.task is None:
        return {}
    file, kind = locate_class(source.task, Path())
    return task_files(f"{file.name}:{kind}", file)


def with_absolute_paths(source: TaskSource) -> TaskSource:
    """Returns the source for a child that has another current folder."""
    task = source.task and ":".join(map(str, locate_class(source.task, Path())))
    data = source.data
    if data is not None:
        # Other links stay, because a cluster's node may know the data only by this path.
        is_of_this_process = ".." in data.parts or data.is_relative_to("/proc")
        data = data.resolve() if is_of_this_process else data.absolute()
    return source.model_copy(update={"task": task, "data": data})


def _fetch(models: tuple[str, ...], check: Callable[[], None]) -> Fetched:
    _log.info(f"fetching {', '.join(models)} from the hub, unless its cache has them")
    with meanwhile(WorkPhase.HUB), closing(ChildProcess(Launch(), check)) as child:
        reply = child.ask(FetchModels(models=models), check)
    if isinstance(reply, Failure):
        raise UserError(reply.text)
    return reply
