"""Exports: writes a run's results for other programs.

To export metrics, or weights as NumPy arrays, only the run folder is needed. To export a model,
its framework is needed, too.
"""

from __future__ import annotations

import json
import logging
import shutil
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, get_args

import numpy as np
from numpy.typing import NDArray

from fluffle.aggregator.ledger.facts.history import history
from fluffle.aggregator.ledger.facts.personal_models import only_clients_have_models
from fluffle.aggregator.ledger.facts.result import lost_best, lost_best_warning, result_version
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.strategies.base import model_of
from fluffle.base.command_lines import shell_command
from fluffle.base.logs import warn
from fluffle.base.memory import release_memory
from fluffle.base.output_files import check_output_file, check_own_file, explain_os_errors
from fluffle.base.sizes import human_bytes
from fluffle.results.clients_file import number_of
from fluffle.results.model_loading import (
    SourcePaths,
    encoding_of_run,
    engine_of_run,
    keras_model,
    last_stage,
    plan_of_run,
    run_model,
    task_of,
)
from fluffle.results.run_inputs import inputs_of
from fluffle.results.side_files import encoding_file, names_file, with_side_files, write_beside
from fluffle.results.torch_module import store_module
from fluffle.schemas import Experiment, Plan, Tensors, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metadata.provenance import ExampleFacts
from fluffle.schemas.tensors import FROZEN, model_groups
from fluffle.schemas.weights.client_states import STATES, unpack_state
from fluffle.tabular.csv import as_csv
from fluffle.worker.engines.model_files import (
    ADAPTER,
    ADAPTER_CONFIG,
    BEST,
    SHARED,
    TRAINED,
    model_names,
    saves_trained,
)
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.tasks.named_arrays import to_user_arrays, write_npz

if TYPE_CHECKING:
    import keras

    from fluffle.worker.engines.interface import Engine
    from fluffle.worker.tasks.task import Task

_log = logging.getLogger(__name__)

Format = Literal["keras", "saved_model", "safetensors", "peft", "npz", "csv", "jsonl"]
#: The result's confusion matrix, saved with its model's file for the report.
CONFUSION = "confusion.json"
#: Stands in the place of the model's file if only clients have models.
_NO_MODEL = "model.txt"
#: From so many bytes on, a model's file is worth a hint, and its memory a search for garbage.
_LARGE = 100_000_000
_SUFFIX = {
    "keras": ".keras",
    "saved_model": ".savedmodel",
    "safetensors": ".safetensors",
    "peft": "-adapter",
    "npz": ".npz",
}
#: Each export that is a folder has this file.
_SIGN = {"saved_model": "saved_model.pb", "peft": ADAPTER_CONFIG}


@dataclass(frozen=True)
class VersionWeights:
    """The weights of one version of a run."""

    folder: Path
    version: int
    #: Whether this version is the run's result.
    is_result: bool
    tensors: Tensors
    experiment: Experiment


def format_of(out: Path | None) -> str:
    """Returns the format that a path's ending names, or else Keras's."""
    ending = out.suffix if out is not None else ""
    return next((k for k in get_args(Format) if ending == _SUFFIX.get(k, f".{k}")), "keras")


def usual_format(folder: Path, places: SourcePaths) -> str:
    """Returns the format of the run's framework; Keras's if the task cannot be loaded."""
    from fluffle.worker.engines.runtime import configure
    from fluffle.worker.tasks.array_task import ArrayTask
    from fluffle.worker.tasks.registry import get_local_task, task_class
    from fluffle.worker.tasks.torch.task import TorchTask

    with open_ledger(folder) as ledger:
        if ledger.experiment.task.is_absent and get_local_task().task is None:
            return "npz"
        configure(1, ledger.experiment.training.engine)
    with suppress(UserError), plan_of_run(folder, places) as plan:
        kind = task_class(plan.task.name, plan.code)
        if issubclass(kind, TorchTask):
            return "peft" if _has_adapter(folder) else "safetensors"
        if issubclass(kind, ArrayTask) and kind.model is ArrayTask.model:
            return "npz"
    return "keras"


def _has_adapter(folder: Path) -> bool:
    return any((folder / name).is_dir() for name in (ADAPTER, f"{SHARED}-{ADAPTER}"))


def export(
    folder: Path,
    kind: str,
    version: str | None,
    out: Path | None,
    client: str | None = None,
    places: SourcePaths = SourcePaths(),  # noqa: B008 frozen
) -> Path:
    """Write the model of a version, or the metrics of all versions, to a file or folder. Returns
    the path of this file or folder.

    kind: a ``Format``; version: as for ``read_weights``. client: add the weights that this client
    keeps, if clients keep weights.
    """
    if kind not in get_args(Format):
        raise UserError(f"--format {kind}: choose {', '.join(get_args(Format))}")
    if kind == "keras" and (meant := format_of(out)) != kind:
        raise UserError(f"--out {out} is no name of a Keras file. Use --format {meant}.")
    metrics = kind in ("csv", "jsonl")
    if metrics and (version not in (None, "last") or client is not None):
        option = "--version" if client is None else "--client"
        raise UserError(
            f"{option} is only for weights, but --format {kind} writes the metrics of all "
            f"versions. Remove {option}."
        )
    with open_ledger(folder) as ledger:
        if metrics:
            rows = history(ledger)
            _say_where_test_is_missing(rows)
            text = as_csv(rows) if kind == "csv" else "".join(json.dumps(r) + "\n" for r in rows)
            write: Callable[[Path], object] = partial(Path.write_text, data=text, encoding="utf-8")
            path = out or folder / f"metrics.{kind}"
        else:
            weights = read_weights(ledger, version)
            client = None if client is None else number_of(ledger, client)
            state = None if client is None else state_of(ledger, client)
            if client is None and kind != "npz":
                check_has_model(ledger)
            name = _stem(version, weights, client is None and only_clients_have_models(ledger))
            name += "" if client is None else f"-of-client-{client}"
            name += _SUFFIX[kind]
            path = out or folder / (ADAPTER if name == "model-adapter" else name)
            if kind == "npz":
                write = partial(_write_npz, weights=weights, state=state, places=places)
            else:
                write = partial(
                    _write_model, kind=kind, weights=weights, state=state, places=places
                )
    if out is not None:
        inputs = inputs_of([folder], out, places.code, places.data)
        check_output_file(
            out, [_SUFFIX.get(kind, f".{kind}")], "--out", inputs, _SIGN.get(kind, "")
        )
    elif metrics:
        check_own_file(path, lambda content: content.startswith((b"version,", b'{"version"')))
    with explain_os_errors(f"write {path}"):
        path.parent.mkdir(parents=True, exist_ok=True)
        write(path)
    return path


def _stem(version: str | None, weights: VersionWeights, is_shared: bool) -> str:
    """Returns the stem of an export's file. Only the run's result is called ``model``."""
    if version is None or (version == "last" and weights.is_result):
        return SHARED if is_shared else "model"
    stem = f"version-{version}" if version.isdecimal() else version
    return f"{SHARED}-{stem}" if is_shared else stem


def check_has_model(ledger: LedgerReader) -> None:
    """Raises: UserError if only the clients have models, so that one of them must be named."""
    if only_clients_have_models(ledger):
        raise UserError(_how_to_get_own_model(ledger))


def _how_to_get_own_model(ledger: LedgerReader) -> str:
    if not ledger.experiment.task.clients:
        return (
            "Each site has its own model, so the run has none for all. Use the model that a site "
            "has stored. For only the shared weights, use the format npz, or run.weights()."
        )
    command = shell_command("export", ledger.folder, "--client", "NAME")
    return (
        f"Each client has its own model, so name a client: {command}. In Python, pass client=, as "
        "in run.model_of(client=NAME). run.clients has the names."
    )


def _say_where_test_is_missing(rows: Sequence[dict[str, Any]]) -> None:
    """If the table has empty cells for test examples, log why."""
    evaluated = [row for row in rows if any(name.startswith(VALIDATION) for name in row)]
    missing = sum("loss" not in row and "accuracy" not in row for row in evaluated)
    if missing:
        _log.info(
            "%d of %d evaluated versions were measured only on validation examples, so they have "
            "only validation_accuracy and validation_loss. To measure versions on test examples, "
            "too, set evaluation.test = 'always'.",
            missing,
            len(evaluated),
        )


def read_weights(ledger: LedgerReader, version: int | str | None = None) -> VersionWeights:
    """Returns a version's weights. Raises: UserError if the run folder no longer has them.

    version: "last", "best" or a number. Default: the run's result.
    """
    wanted = _version(ledger, None if version is None else str(version))
    newest = ledger.latest_version()
    if wanted > newest:
        raise UserError(f"there is no version {wanted} in {ledger.folder}: the last is {newest}")
    file = ledger.file_of(wanted)
    if not (ledger.store.folder / file).exists():
        raise UserError(
            f"The weights of version {wanted} were deleted: {ledger.folder} stores only the best "
            "evaluated version, the last ones (aggregation.keep_versions), and with "
            "aggregation.keep_older some older ones."
        )
    tensors = model_groups(model_of(ledger.store.read(file)))
    if not tensors:
        raise UserError(
            f"{ledger.folder} has no model, because its Flower app has its own loop. Let the app "
            "save its result."
        )
    is_result = wanted == result_version(ledger)
    return VersionWeights(ledger.folder, wanted, is_result, tensors, ledger.experiment)


def save_models(folder: Path, code: Path | None = None) -> None:
    """As ``write_models``, but if saving fails, only log the reason."""
    try:
        write_models(folder, code)
    except (UserError, OSError) as error:
        _log.warning("The model was not saved as a file: %s", error)


def write_models(folder: Path, code: Path | None) -> None:
    """At the end of a run, save its result as ``model.keras`` and the best as ``best.keras``.
    The files of a TorchTask end in ``.safetensors``, and those of an ArrayTask in ``.npz``. With
    ``training.save``, they have other names. If only the clients have models, ``shared.keras`` has
    what they share. Raises: UserError, OSError.

    code: the folder of the experiment's files. Default: ``FLUFFLE_TASK``.
    """
    from fluffle.worker.engines.registry import TORCH, engine_for
    from fluffle.worker.tasks.registry import load_task, users_code

    with open_ledger(folder) as ledger:
        plan = Plan.of(ledger.experiment, "delta", code=code)
        result = read_weights(ledger)
        no_model = _how_to_get_own_model(ledger) if only_clients_have_models(ledger) else None
        found = None if no_model else ledger.best()
        best = None
        if found is not None:
            best = result if found[0] == result.version else read_weights(ledger, found[0])
    task = load_task(plan)
    engine = engine_for(plan)
    write = partial(_write_version, engine, task, plan)
    file = folder / f"{SHARED if no_model else 'model'}{engine.suffix}"
    best_file = folder / f"best{engine.suffix}"
    is_whole = not saves_trained(plan, task)
    if is_whole:
        with users_code(task):
            write(file, result, is_model=not no_model)
        _say_if_mostly_frozen(plan, file, result)
    replaced = [f"model{engine.suffix}", best_file.name] if is_whole else []
    if not is_whole or task._fluffle.adds_adapter(task):
        names = (*model_names(best=False), *model_names(best=True))
        replaced += [name for name in names if TRAINED in name or ADAPTER in name]
        with users_code(task):
            _write_trained(engine, plan, result, best, is_model=not no_model)
    if no_model:
        _replace_model_files(folder, replaced, no_model)
    write_beside(file, names_file(result.experiment, last_stage(folder).data.of_model, task))
    encoding = encoding_of_run(folder, plan, task)
    write_beside(file, encoding_file(encoding))
    if encoding is not None and is_whole and engine is TORCH:
        store_module(folder, engine.model(plan, result.tensors))
    if best is not None:
        write_beside(best_file, encoding_file(encoding))
    if is_whole and best is not None and best.is_result:
        shutil.copyfile(file, best_file)
    elif is_whole and best is not None:
        if file.stat().st_size > _LARGE:  # the search takes longer than a small model's saving
            release_memory()  # the result's model refers to itself, so it is still there
        with users_code(task):
            write(best_file, best, is_model=False)


def _replace_model_files(folder: Path, names: Sequence[str], line: str) -> None:
    """An earlier end of the run may have saved the shared weights as if they were a model."""
    for path in (folder / name for name in names):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    (folder / _NO_MODEL).write_text(line + "\n", encoding="utf-8", errors="replace")


def _say_if_mostly_frozen(plan: Plan, file: Path, weights: VersionWeights) -> None:
    size = file.stat().st_size
    sent = sum(array.nbytes for array in weights.tensors.values())
    if plan.training.save is None and FROZEN in weights.tensors and size > max(_LARGE, 10 * sent):
        _log.info(
            f"{file.name} has {human_bytes(size)}, nearly all of it frozen. With training.save = "
            "'trained', a run saves only what it has trained."
        )


def _version(ledger: LedgerReader, text: str | None) -> int:
    last = ledger.latest_version()
    if text in (None, "last") and last < 0:
        raise UserError(f"{ledger.folder} has no version yet")
    if text is None:
        return result_version(ledger)
    if text == "last":
        return last
    if text == "best":
        best = ledger.best()
        if best is None:
            raise UserError(f"{ledger.folder} has no evaluated version with stored weights")
        if (lost := lost_best(ledger)) is not None:
            warn(_log, lost_best_warning(lost))
        return best[0]
    if not text.isdecimal():
        raise UserError(f"--version {text}: choose last, best or a number")
    return int(text)


def state_of(ledger: LedgerReader, client: str) -> Tensors:
    """Returns the state that a client kept after its last counted update."""
    experiment = ledger.experiment
    if client in experiment.residents:
        raise UserError(f"{client} is a site. A site's own weights are stored only at the site.")
    if not (client.isdecimal() and int(client) < experiment.task.clients):
        raise UserError(
            f"--client {client}: the run's clients are 0 to {experiment.task.clients - 1}, or "
            "the names in run.clients"
        )
    if not experiment.keeps_models:
        raise UserError(
            "The clients of this run have no model of their own. Such models need the key "
            "weights.keep, or training.algorithm = 'ditto'."
        )
    name = ledger.client_states().get(client, "")
    if (sent := ledger.read_state((client, name))) is not None:
        return unpack_state(sent)
    states = ClientStates(ledger.folder / STATES)
    state = states.load(ledger.meta["run_id"], client, name) if name else None
    states.close()
    if state is None:
        raise UserError(
            f"{ledger.folder / STATES} has no state of client {client}. Either the client has not "
            "trained yet, or its state is on the worker's machine."
        )
    return state


def _write_npz(
    path: Path, weights: VersionWeights, state: Tensors | None, places: SourcePaths
) -> None:
    facts = last_stage(weights.folder).data.of_model
    if facts is None and weights.experiment.task.columns:
        from fluffle.worker.tasks.data_description import facts_without_sites

        with suppress(UserError), plan_of_run(weights.folder, places) as plan:
            facts = facts_without_sites(plan)
    files = names_file(weights.experiment, facts) | encoding_file(
        facts.table_encoding if facts else None
    )
    with with_side_files(path, files, inputs_of([weights.folder], path)):
        write_npz(to_user_arrays({**weights.tensors, **(state or {})}), path)


def _write_version(
    engine: Engine, task: Task, plan: Plan, path: Path, weights: VersionWeights, is_model: bool
) -> None:
    """Write a model's file with the task that this process has trained.

    is_model: whether this is the run's model, which gets further files.
    """
    model = engine.model_for_folder(plan, weights.tensors)
    engine.save(model, plan, path)
    if not is_model:
        return
    task._fluffle.save(task, model, path.parent)
    if not engine.uses_keras:
        model = None  # the engine's trainer builds its own, and two may not fit into memory
    _write_counts(engine.confusion(model, plan, weights.tensors), weights)


def _write_trained(
    engine: Engine, plan: Plan, result: VersionWeights, best: VersionWeights | None, is_model: bool
) -> None:
    engine.save_trained(plan, result.tensors, None, result.folder, "" if is_model else f"{SHARED}-")
    if best is not None:
        engine.save_trained(plan, best.tensors, None, best.folder, BEST)
    if is_model:
        model = engine.model(plan, result.tensors) if engine.uses_keras else None
        _write_counts(engine.confusion(model, plan, result.tensors), result)


def _write_model(
    path: Path, kind: str, weights: VersionWeights, state: Tensors | None, places: SourcePaths
) -> None:
    if kind == "keras" and path.suffix != ".keras":
        raise UserError(f"--out {path}: the name of a Keras file must end in .keras")
    from fluffle.worker.engines.runtime import configure

    configure(1, weights.experiment.training.engine)
    from fluffle.worker.tasks.data_description import describe
    from fluffle.worker.tasks.registry import users_code

    with plan_of_run(weights.folder, places) as plan:
        engine = engine_of_run(weights.folder, plan, places)
        is_torch = engine.suffix == _SUFFIX["safetensors"]
        if is_torch != (kind in ("safetensors", "peft")):
            usual = "peft" if _has_adapter(weights.folder) else "safetensors"
            has = f"a PyTorch model. Use --format {usual}" if is_torch else "no TorchTask"
            raise UserError(f"--format {kind}: the run in {weights.folder} has {has}.")
        task = task_of(plan)
        description = last_stage(weights.folder).data

        def side_files() -> AbstractContextManager[None]:
            files = names_file(weights.experiment, description.of_model, task)
            files |= encoding_file(encoding_of_run(weights.folder, plan, task))
            return with_side_files(path, files, inputs_of([weights.folder], path))

        if is_torch:
            with side_files():
                if kind == "peft":
                    engine.save_adapter(plan, weights.tensors, state, path)
                else:
                    model = run_model(weights.folder, plan, places, weights.tensors, state)
                    engine.save(model, plan, path)
            return
        if task is not None and not engine.uses_keras:
            task.model()  # without a Keras model, this raises before Keras is imported
        from fluffle.worker.training.keras.saving import save

        model = keras_model(weights.folder, plan, places, weights.tensors, state)
        facts = description.parts.get("test()")
        if task is not None and state is None and has_test_examples(task, facts):
            with users_code(task):
                _write_confusion(model, plan, weights)
            if not description.parts:  # an earlier release, or an aggregator without data
                with users_code(task):
                    description = describe(task, description)
        with side_files(), nullcontext() if task is None else users_code(task):
            save(model, plan, path, facts and facts.inputs)


def has_test_examples(task: Task, facts: ExampleFacts | None) -> bool:
    """Returns whether the task can read test examples, and whether they are those of the run."""
    from fluffle.worker.data.fingerprints import facts_of
    from fluffle.worker.tasks.task import examples_of

    with suppress(Exception):  # a model is exported without its data, too
        fingerprint = facts_of(*examples_of(task, "test")).fingerprint
        return facts is None or facts.fingerprint == fingerprint
    return False


def _write_confusion(model: keras.Model, plan: Plan, weights: VersionWeights) -> None:
    from fluffle.worker.training.confusion_matrix import confusion

    if weights.is_result:
        _write_counts(confusion(model, plan), weights)


def _write_counts(counts: NDArray[np.int64] | None, weights: VersionWeights) -> None:
    if counts is not None and not weights.experiment.task.holds_nothing_out:
        matrix = {"version": weights.version, "counts": counts.tolist()}
        (weights.folder / CONFUSION).write_text(json.dumps(matrix) + "\n")
