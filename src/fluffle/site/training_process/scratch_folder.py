"""Writes a version as files of the task's library, which the service then reads in pieces."""

import shutil
import tempfile
from pathlib import Path

import numpy as np

from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import Plan
from fluffle.schemas.metadata.table_encoding import ENCODING_SUFFIX
from fluffle.site.training_process.protocol import FileChunk, ReadChunk, Save, Saved
from fluffle.worker.data.declared_classes import names_of
from fluffle.worker.engines.model_files import BEST, saves_trained
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.tasks.data_description import encoding_at_site
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.task import Task, read_for


class Scratch:
    """A temporary folder with the version that was saved last."""

    def __init__(self) -> None:
        self._folder: Path | None = None

    def save(self, task: Task, plan: Plan, request: Save) -> Saved:
        """Raises: UserError if the task's code fails, or the folder is full."""
        self.clear()
        stem = "best" if request.is_best else "model"
        with explain_os_errors(f"write the model to {tempfile.gettempdir()}"):
            folder = self._folder = Path(tempfile.mkdtemp(prefix="fluffle-model-"))
            with users_code(task):
                file = _write_model(task, plan, request, folder / stem)
            _write_encoding(task, folder / f"{stem}{ENCODING_SUFFIX}")
        files = [path for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]
        return Saved(
            name=file.name,
            sizes={str(path.relative_to(folder)): path.stat().st_size for path in files},
            columns=names_of(task.columns),
            classes=names_of(task.classes),
        )

    def read(self, request: ReadChunk) -> FileChunk:
        """Returns no bytes if nothing is saved, as in a child that has replaced another one."""
        if self._folder is None:
            return FileChunk(content=np.empty(0, np.uint8))
        file = self._folder / request.name
        return FileChunk(content=np.fromfile(file, np.uint8, request.size, offset=request.start))

    def clear(self) -> None:
        """Delete the folder."""
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)
            self._folder = None


def _write_model(task: Task, plan: Plan, request: Save, stem: Path) -> Path:
    has_own_layers = plan.weights is not None and plan.weights.keep is not None
    is_personal = has_own_layers or plan.training.algorithm == "ditto"
    personal = request.state if is_personal and request.state else None
    engine = engine_for(plan)
    if saves_trained(plan, task):
        prefix = BEST if request.is_best else ""
        return engine.save_trained(plan, request.weights, personal, stem.parent, prefix)
    file = stem.with_suffix(engine.suffix)
    model = engine.model(plan, request.weights, personal)
    engine.save(model, plan, file)
    if not request.is_best:
        task._fluffle.save(task, model, stem.parent)
    return file


def _write_encoding(task: Task, file: Path) -> None:
    # The check spares tasks without a table a further reading of their data.
    encoding = encoding_at_site(task, "dataset") if any(read_for(task).widths) else None
    if encoding is None:
        return
    if mapping := task._fluffle.mapping:
        is_mapped = any(name in mapping.columns for name in encoding.features)
        encoding = encoding.model_copy(update={"mapped": is_mapped})
    file.write_text(encoding.as_json(), encoding="utf-8")
