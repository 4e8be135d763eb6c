"""Copies a model's files from a site's child into the site's folder."""

import shutil
from pathlib import Path

from fluffle.base.durable_files import make_folders, sync
from fluffle.base.sizes import MIB, human_bytes
from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import ENCODING_SUFFIX
from fluffle.site.training_process.process import InvalidReply
from fluffle.site.training_process.protocol import ReadChunk, Save, Saved
from fluffle.site.training_process.task_proxy import Ask
from fluffle.worker.engines.model_files import model_names

_PIECE_BYTES = 8 * MIB
#: So much of the disk stays free, because a site stops if it cannot write its audit log.
_RESERVE_BYTES = 16 * MIB


def copy_model(ask: Ask, request: Save, folder: Path, outdated: Path | None = None) -> Saved:
    """Let the child save a version, and write its files into this folder, as ordinary files.
    Earlier files stay until all new ones are there, because a withdrawal can end the child.

    outdated: a file that describes the earlier ones. It is deleted before they are replaced.
    Raises: UserError if they do not fit on the disk; OSError; the errors of ``ask``.
    """
    saved = ask(request)
    stem = "best" if request.is_best else "model"
    if saved.name not in model_names(request.is_best):
        raise InvalidReply(f"{saved.name} is no name of a model")
    for name in saved.sizes:
        if name.partition("/")[0] not in (saved.name, stem, stem + ENCODING_SUFFIX):
            raise InvalidReply(f"{name} is no file of a model")
    total = sum(saved.sizes.values())
    if total > shutil.disk_usage(folder).free - _RESERVE_BYTES:
        raise UserError(f"the model has {human_bytes(total)}, which do not fit into {folder}")
    copies = {name: (folder / name).with_name(f".{Path(name).name}.new") for name in saved.sizes}
    try:
        for name, new in copies.items():
            _copy(ask, name, saved.sizes[name], new)
        if outdated is not None:
            outdated.unlink(missing_ok=True)
        for name, new in copies.items():
            new.replace(folder / name)
    finally:
        for new in copies.values():
            new.unlink(missing_ok=True)
    return saved


def _copy(ask: Ask, name: str, size: int, target: Path) -> None:
    make_folders(target.parent)
    with target.open("wb") as file:
        for start in range(0, size, _PIECE_BYTES):
            wanted = min(_PIECE_BYTES, size - start)
            piece = ask(ReadChunk(name=name, start=start, size=wanted)).content
            if len(piece) != wanted:
                raise InvalidReply(f"{name} does not have {size:,} bytes")
            file.write(piece.data)
        file.flush()
        sync(file.fileno())
