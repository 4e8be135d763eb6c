"""Weights of version 0 from a file: ``--initial``.

A weights file from a run's folder, or a ``.npz`` from ``fluffle export``, is used unchanged. A
``.npz`` may also have the arrays of a ``state_dict``, with their own names. An aggregator has no
framework, so another process reads the files of Keras and PyTorch.
"""

import importlib.util
import json
import logging
import zipfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from fluffle.aggregator.coordinator.admission import check_initial
from fluffle.aggregator.ledger.view import open_ledger, read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.strategies.base import model_of
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.base.command_lines import install_command, option
from fluffle.base.input_files import note_input
from fluffle.base.logs import as_python_warnings
from fluffle.plugins import user_code
from fluffle.plugins.keras_2 import KERAS_FILES, SAVE_WEIGHTS
from fluffle.plugins.registry import default_code_folder
from fluffle.runner.child_process import Answer, call_in_subprocess
from fluffle.schemas import Experiment, Plan, Tensors, UserError
from fluffle.schemas.codec import unpack
from fluffle.schemas.metadata.table_encoding import ENCODING_SUFFIX, Encoding
from fluffle.schemas.tables.columns import encoding_of, features_of, with_scales_of
from fluffle.schemas.tensors import DTYPES, GIVEN, dtype_name, is_float, spec, tensors_sha256
from fluffle.worker.data.description import Description
from fluffle.worker.data.description_diff import compare
from fluffle.worker.engines.model_files import names_adapter
from fluffle.worker.tasks.named_arrays import (
    STATE_DICT_FILES,
    as_tensor,
    from_user_arrays,
    own_array,
    own_arrays,
    own_name,
)

_log = logging.getLogger(__name__)

#: Arrays with these prefixes belong to a strategy or to one client, not to the model.
_OTHERS = ("server/", "personal/", "own/")


def initial_weights(path: Path, experiment: Experiment, code: Path | None = None) -> Tensors:
    """Read the weights of version 0 from a file. Log which weights a framework's file lacks.

    code: as for ``conform_to_model``. Raises: UserError if the file cannot be read, or if nothing
    fits.
    """
    if (
        (path / "saved_model.pb").exists()
        or path.suffix == ".index"
        or Path(f"{path}.index").exists()
    ):
        raise UserError(
            f"{option('initial')}: Keras 3 cannot read TensorFlow's format of {path}. "
            f"{SAVE_WEIGHTS}"
        )
    if path.is_dir() and not names_adapter(path):
        raise UserError(
            f"{option('initial')}: {path} is a folder, but no adapter of PEFT. Name a file."
        )
    if not path.exists():
        raise UserError(f"{option('initial')}: there is no file {path}")
    note_input(path)
    if names_adapter(path) or path.suffix in (*KERAS_FILES, *STATE_DICT_FILES):
        if experiment.task.is_absent:
            raise UserError(
                f"{option('initial')}: reading {path} needs a task, but the experiment names none. "
                "Save the weights with numpy.savez, or pass them to fl.join as weights=."
            )
        return _from_framework(path, experiment, code or default_code_folder())
    try:
        if path.suffix == ".npz":
            with np.load(path) as arrays:
                found = dict(arrays)
        else:
            stored = unpack(path.read_bytes())[1] or {}
            found = {key: array for key, array in stored.items() if not key.startswith("buffer/")}
    except (OSError, ValueError, zipfile.BadZipFile) as error:
        raise UserError(f"Cannot read weights from {path}: {error}") from error
    weights = {k.removeprefix("model/"): a for k, a in found.items() if not k.startswith(_OTHERS)}
    weights = from_user_arrays(weights, f"{option('initial')} {path}")
    check_initial(weights)
    return weights


def warn_of_other_inputs(path: Path, run: RunContext) -> None:
    """Warn if the files beside a first model show that its inputs or classes meant other things."""
    facts = run.description.of_model
    if facts is None or not path.is_file():
        return
    own = Description(columns=facts.columns, classes=facts.classes, encoding=facts.table_encoding)
    first = _expected_by(path)
    if found := compare(own, first, "The task", path.name):
        like = f"like={str(path.with_suffix(ENCODING_SUFFIX))!r}"
        remedy = like if first.encoding else "its features=[…] and classes=[…]"
        if run.experiment.task.columns:
            remedy = "its categories and its standardize in task.columns"
        differences = " ".join(difference.sentence for difference in found)
        with as_python_warnings():
            _log.warning(
                f"{option('initial')}: {differences} To keep what the model has learnt, read the "
                f"data with {remedy}."
            )


def with_model_scales(model: Path, experiment: Experiment) -> Experiment:
    """Returns the experiment, whose declared columns keep the scales of its first model."""
    if not features_of(columns := experiment.task.columns or ()):
        return experiment
    first = _expected_by(model)
    if first.encoding:
        columns = with_scales_of(columns, first.encoding)
        own = Description.of_model(encoding_of(columns))
        found = [one.sentence for one in compare(own, first, "The study", model.name)]
        _warn(option("initial"), found)
        if not found:
            _log.info(f"the columns keep the means and deviations of {model.name}")
    elif any(column.lacks_scale for column in columns):
        _log.warning(
            f"{option('initial')}: {model.with_suffix(ENCODING_SUFFIX)} cannot be read, so the "
            "columns get new means and deviations. A trained model needs its own: put this file "
            "beside it."
        )
    return experiment.model_copy(update={"task": experiment.task.with_columns(columns)})


def _expected_by(model: Path) -> Description:
    with suppress(OSError, ValueError):
        text = model.with_suffix(ENCODING_SUFFIX).read_bytes()
        return Description.of_model(Encoding.model_validate_json(text))
    with suppress(OSError, ValueError, LookupError, TypeError):
        names = json.loads(model.with_suffix(".names.json").read_bytes())
        return Description(columns=tuple(names["columns"]), classes=tuple(names["classes"]))
    return Description()


def conform_to_model(weights: Tensors, experiment: Experiment, code: Path | None = None) -> Tensors:
    """Build the task's model in this process; returns these weights with the model's dtypes.

    code: the folder of the experiment's files. Default: ``FLUFFLE_TASK``. Raises: UserError if
    the weights do not fit the model.
    """
    from fluffle.worker.engines.registry import engine_for, make_trainer

    plan = Plan.of(experiment, "delta", code=code)
    weights, said = engine_for(plan).initial_of_arrays(plan, weights)
    _warn(option("initial"), said)
    first = make_trainer(plan).initial()
    ours = spec({name: own_array(name, tensor) for name, tensor in first.items()})
    weights = _in_groups_of(first, from_user_arrays(weights, option("initial")))
    as_ours = {}
    given = {name: weights.pop(name) for name in [*weights] if name.startswith(GIVEN)}
    for name in [*ours, *weights]:
        array = weights.get(name)
        (dtype, shape) = ours.get(name, ("", ()))
        fits = array is not None and (
            dtype_name(array) == dtype or ("float" in dtype and is_float(array))
        )
        if array is None or array.shape != shape or not fits:
            there = "missing" if array is None else f"{dtype_name(array)}{list(array.shape)}"
            here = f"{dtype}{list(shape)}" if name in ours else "nothing"
            raise UserError(
                f"{option('initial')}: these weights do not fit the model of "
                f"{experiment.task.name}: {name} is {there} in the file, but {here} in the task"
            )
        as_ours[name] = as_tensor(name, array.astype(DTYPES[dtype], copy=False))
    check_initial(as_ours)
    return as_ours | given


def _in_groups_of(model: Tensors, weights: Tensors) -> Tensors:
    """Returns the values of the weights, with the model's names. Only the task knows which arrays
    are trained. Keras's weights keep their groups, because each group counts from 0.
    """
    names = {own_name(name): name for name in model}
    arrays = own_arrays(weights)
    if len(names) < len(model) or len(arrays) < len(weights):
        return weights
    given = zip(weights, arrays.items(), strict=True)
    return {names.get(key, name): array for name, (key, array) in given}


def check_same_initial(run: RunContext) -> None:
    """Raises: UserError if the run in the folder began with other weights than ``--initial``."""
    if not has_same_initial(run):
        raise UserError(
            f"{option('initial')}: the run in {run.folder} began with other weights. Continue the "
            f"run without {option('initial')}, or choose another {option('out')}."
        )


def has_same_initial(run: RunContext) -> bool:
    """Returns False if the run in the folder began with other weights than ``run.initial``."""
    if run.initial is None or not read_run_meta(run.folder):
        return True
    with open_ledger(run.folder) as ledger:
        began = ledger.hashes()[:1]
    if not began:
        return True
    # A strategy may change version 0.
    strategy = make_strategy(run.experiment, run.code)
    state = strategy.init({k: a.copy() for k, a in run.initial.items()})
    return began == [tensors_sha256(model_of(state))]


def _from_framework(path: Path, experiment: Experiment, code: Path) -> Tensors:
    if user_code.find_local_class(experiment.task.name, "task") is not None:
        head, tensors = _transferred(experiment, str(path), code)
    elif path.suffix in KERAS_FILES and importlib.util.find_spec("tensorflow") is None:
        raise UserError(
            f"{option('initial')} {path}: reading a Keras model needs TensorFlow: "
            f"{install_command('cpu')}. Or name a .npz from `fluffle export`, or a file "
            "from a run's weights folder."
        )
    else:
        try:
            head, tensors = call_in_subprocess(_transferred, experiment, code, str(path))
        except UserError as error:
            raise UserError(f"{option('initial')}: {error}") from None
        except ChildProcessError as error:
            raise UserError(f"{option('initial')} {path}: reading it failed: {error}") from None
    _warn(f"{option('initial')} {path.name}", head["said"])
    return tensors


def _warn(source: str, lines: Sequence[str]) -> None:
    for line in lines:
        _log.warning("%s: %s", source, line)


def _transferred(experiment: Experiment, path: str, code: Path | None = None) -> Answer:
    """Read a file of Keras or PyTorch. Returns the lines to log, and the weights."""
    from fluffle.worker.engines.registry import engine_for

    plan = Plan.of(experiment, "delta", code=code)
    found = engine_for(plan).initial(plan, Path(path))
    return {"said": found.said}, found.tensors
