"""Stores what a run is made of, and refuses to continue the run with other code or data.

    provenance.json        a list of stages: the hashes of the code, and a description of the data
    code/                  a copy of the user's files
    code/.earlier/1/       the files of the first stage that a later stage has replaced
    architecture.json      the layers of the Keras model, to build it without the data

The process that launches a run describes the data, because the aggregator does not read them.

Comments, empty lines and line ends do not count as changes. ``docs/reference/run-folder.md``
lists the changes that are not noticed.
"""

import json
import logging
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

from pydantic import TypeAdapter

from fluffle.aggregator.ledger.earlier import log_unrecorded, unrecorded_stage, with_split_rules
from fluffle.aggregator.ledger.task_files import changed_task_file
from fluffle.aggregator.run_context import RunContext
from fluffle.base.command_lines import another_folder
from fluffle.base.durable_files import make_folders, replace_file
from fluffle.base.errors import printable
from fluffle.plugins.code_files import CodeFiles, code_sha256, files_of, hashes_of
from fluffle.plugins.normalised_code import normalise_code
from fluffle.plugins.user_code import HERE, is_custom
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.metadata.provenance import SPLIT_RULES, ProvenanceStage
from fluffle.schemas.metadata.surroundings import Surroundings

_log = logging.getLogger(__name__)

PROVENANCE = "provenance.json"
CODE = "code"
ARCHITECTURE = "architecture.json"
FILES = (PROVENANCE, CODE, ARCHITECTURE)
#: How the user continues in spite of a change.
ACCEPT = "--accept-changes (in Python: accept_changes=True)"
_STAGES = TypeAdapter(list[ProvenanceStage])


def named_classes(experiment: Experiment) -> list[str]:
    """Returns the users' classes that an experiment names, as ``FILE.py:Class``."""
    names = [
        experiment.task.name,
        experiment.partition.kind,
        experiment.training.algorithm or "",
        experiment.aggregation.strategy,
        experiment.aggregation.trigger,
        experiment.participation.selection,
        experiment.privacy.mechanism if experiment.privacy else "",
        *(step.kind for step in experiment.update or ()),
        *_flower_modules(experiment),
    ]
    return [name for name in names if is_custom(name)]


def is_led_by_app(experiment: Experiment) -> bool:
    """Returns whether a Flower app's own code makes the versions, instead of a coordinator."""
    return experiment.aggregation.strategy in _flower_modules(experiment)


def _flower_modules(experiment: Experiment) -> list[str]:
    """Returns the ClientApp and the ServerApp of a Flower run, as ``FILE.py:name``."""
    if experiment.task.name != "flower":
        return []
    with suppress(KeyError, TypeError, ValueError):  # loading the task reports the error
        app = json.loads(str((experiment.task.parameters or {})["app"]))
        modules = [app[key].partition(":")[0] for key in ("clientapp", "serverapp")]
        return [f"{module.replace('.', '/')}.py:app" for module in modules]
    return []


def stages_of(folder: Path, meta: dict[str, str]) -> list[ProvenanceStage]:
    """Returns the stages of the run in this folder, the newest last. The list is empty if nothing
    has been trained there. meta: the facts in the run's ledger.
    """
    path = folder / PROVENANCE
    try:
        return [*map(with_split_rules, _STAGES.validate_python(json.loads(path.read_bytes())))]
    except FileNotFoundError:
        pass
    except OSError, ValueError:
        _log.warning("%s is damaged, so changes of the run's code and data are not noticed", path)
    if meta.get("epoch", "0") == "0":
        return []
    return [unrecorded_stage(folder, folder / CODE, meta)]


def changed_file(stage: ProvenanceStage, files: CodeFiles) -> str | None:
    """Returns the name of a file's copy if the file differs from it; otherwise None."""
    for name, digest in hashes_of(files).items():
        # Earlier releases stored a file without its folder.
        copy = name if stage.code_sha256 else PurePosixPath(name).name
        if stage.code.get(copy, digest) != digest:
            return copy
    return None


def _as_stored(files: CodeFiles, folder: Path) -> CodeFiles:
    """Returns the files, but the run's copy of each that differs only in comments or line ends."""
    found = dict(files)
    for name, content in files.items():
        # Earlier releases stored a file without its folder.
        for copy in (folder / CODE / PurePosixPath(name).name, folder / CODE / name):
            with suppress(OSError):
                stored = copy.read_bytes()
                if stored == content or normalise_code(stored) == normalise_code(content):
                    found[name] = stored
    return found


def code_change(
    folder: Path, meta: dict[str, str], experiment: Experiment, code: Path
) -> str | None:
    """If a user's file differs from the run's copy, returns a text that says so, and how to undo
    the change. code: the folder of the user's files.
    """
    files = _as_stored(files_of(named_classes(experiment), code), folder)
    for stage in stages_of(folder, meta)[-1:]:
        if name := changed_file(stage, files):
            if experiment.task.name == f"{HERE}:{name.removesuffix('.py')}":  # no file of the user
                return (
                    f"The task's code, model or settings were changed after the run in {folder} "
                    f"had started. Restore them as {folder / CODE / name} describes"
                )
            return (
                f"{name} was changed after the run in {folder} had started. Restore the original "
                f"from {folder / CODE / name}"
            )
    return None


def describe_change(run: RunContext, meta: dict[str, str]) -> str | None:
    """If the code or the data differ from those of the run in the folder, returns a text that says
    so, and how to undo the change.
    """
    change = code_change(run.folder, meta, run.experiment, run.code)
    for stage in stages_of(run.folder, meta)[-1:]:
        if change is None and (difference := stage.data.change_to(run.description)):
            change = (
                f"The data were changed after the run in {run.folder} had started: "
                f"{printable(difference, 500)}. Restore the data"
            )
            if stage.data.split_rules == 1:
                change += " (if only split() differs since 0.5.0, set FLUFFLE_SPLIT_RULES=1)"
        if change is None and (name := changed_task_file(run.folder)):
            change = (
                f"{printable(name, 300)} was changed after the run in {run.folder} had started, "
                "and the task's train() reads such files. Restore it"
            )
        if change is None and (difference := stage.other_task(run.trial, run.surroundings)):
            change = (
                f"The task was changed after the run in {run.folder} had started: "
                f"{printable(difference, 200)}. Restore the values that its code reads, or "
                "seed those that are random"
            )
    return change


def check_unchanged(run: RunContext, meta: dict[str, str], version: int) -> bool:
    """Returns whether the code or the data differ from those of the run in the folder. Raises:
    UserError if they differ, unless the user accepts changes.

    version: the run's newest. A run that failed before version 1 has no results to mix.
    """
    change = describe_change(run, meta)
    if change is not None and version > 0 and not run.accept_changes:
        raise UserError(
            f"{change}, or choose {another_folder()}. To continue with the change, add {ACCEPT}."
        )
    return change is not None


def write_provenance(run: RunContext, stages: list[ProvenanceStage], version: int) -> None:
    """Store the present code and data as the run's newest stage, unless they are stored already.

    stages: those that the run had before this start. version: its newest version. Raises: OSError.
    """
    files = _as_stored(files_of(named_classes(run.experiment), run.code), run.folder)
    description = run.description
    around = run.surroundings
    if stages and not (description.files or description.parts):
        description = stages[-1].data  # an aggregator alone does not see the data
    stage = ProvenanceStage(
        since_version=max(version, 0),
        code_folder=str(run.code.resolve()),
        code=hashes_of(files),
        code_sha256=code_sha256(files),
        surroundings=around.stored if around else {},
        draws=dict(around.draws) if around else {},
        data=description.model_copy(update={"split_rules": description.split_rules or SPLIT_RULES}),
        trial=run.trial,
        onednn=stages[-1].onednn if stages else run.onednn,
    )
    stages = _append_stage(stages, stage, files, around, version) if stages else [stage]
    durable = run.clock == "real"
    for name, content in files.items():
        _store_copy(run.folder / CODE, name, content, len(stages) - 1, durable)
    if run.architecture is not None:
        replace_file(run.folder / ARCHITECTURE, run.architecture, durable)
    elif stages[-1] is stage:
        (run.folder / ARCHITECTURE).unlink(missing_ok=True)  # it belongs to other code
    entries: list[Any] = _STAGES.dump_python(stages, mode="json", exclude_defaults=True)
    replace_file(run.folder / PROVENANCE, json.dumps(entries, indent=1) + "\n", durable)


def _append_stage(
    stages: list[ProvenanceStage],
    stage: ProvenanceStage,
    files: CodeFiles,
    around: Surroundings | None,
    version: int,
) -> list[ProvenanceStage]:
    """Returns the stages of a run that continues with this stage. If nothing has changed, the last
    stage continues.
    """
    last = stages[-1]
    if (
        changed_file(last, files)
        or last.data.change_to(stage.data)
        or last.other_task(stage.trial, around)
    ):
        if version <= 0:
            return [stage]
        _log.warning("From version %d on, the run uses other code or data.", version + 1)
        return [*stages, stage]
    if last.code_sha256 is None:
        if files:
            log_unrecorded(stage.data)
        return [*stages, stage]
    kept: dict[str, Any] = {"since_version": last.since_version, "trial": stage.trial or last.trial}
    if version > 0:
        kept["surroundings"] = stage.surroundings | last.surroundings
        kept["draws"] = stage.draws | last.draws
    if stage.code.keys() < last.code.keys():  # this machine does not have all files
        kept |= last.model_dump(include={"code_folder", "code", "code_sha256"})
    return [*stages[:-1], stage.model_copy(update=kept)]


def _store_copy(folder: Path, name: str, content: bytes, number: int, durable: bool) -> None:
    """Store the copy of a file. number: of the stage that an older copy belongs to."""
    copy = folder / name
    if copy.exists():
        if copy.read_bytes() == content:
            return
        earlier = folder / ".earlier" / str(max(number, 0)) / name
        earlier.parent.mkdir(parents=True, exist_ok=True)
        copy.replace(earlier)
    make_folders(copy.parent)
    replace_file(copy, content, durable)
