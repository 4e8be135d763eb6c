"""Writes and reads the adapter of a ``PeftModel``, with the functions of PEFT."""

import json
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import nn

from fluffle.base.errors import describe, printable
from fluffle.schemas import UserError
from fluffle.worker.data.declared_classes import labels_in
from fluffle.worker.engines.model_files import ADAPTER_CLASSES, ADAPTER_CONFIG, ADAPTER_FILES

#: With other values of these settings, the same weights would compute something else.
_SETTINGS = (
    *("peft_type", "r", "rank_pattern", "lora_alpha", "alpha_pattern", "use_rslora", "use_dora"),
)
#: How the values of ``init_lora_weights`` begin that change the base, too.
_CHANGING_BASE = ("pissa", "olora", "corda", "astra", "loftq", "lora_ga")
#: PEFT repeats these changes when it loads the adapter. The others depend on chance or on data.
_REPEATED = ("pissa", "olora", "loftq")

State = dict[str, torch.Tensor]


def is_adapted(model: nn.Module) -> bool:
    """Returns whether this is a ``PeftModel``. Does not import PEFT."""
    return "peft" in sys.modules and isinstance(model, sys.modules["peft"].PeftModel)


def _change_of_base(init: object) -> str | None:
    name = str(init).lower()
    return name if name.startswith(_CHANGING_BASE) else None


def warning_of_base(model: Any) -> str | None:
    """Returns a line if the adapter's files will not give the trained model."""
    for config in model.peft_config.values() if is_adapted(model) else ():
        change = _change_of_base(getattr(config, "init_lora_weights", None))
        if change is not None and change not in _REPEATED:
            return (
                f"init_lora_weights={change!r} changes the base in a way that PEFT cannot repeat, "
                "so the adapter alone will not give the trained model. Choose 'pissa' or 'olora', "
                "or save run.model.merge_and_unload() after the run."
            )
    return None


def replaced_keys(model: nn.Module) -> list[str]:
    """Returns the keys of the layers that ``modules_to_save`` has replaced with trained copies.
    The model does not use them.
    """
    if "peft" not in sys.modules:
        return []
    from peft.utils import ModulesToSaveWrapper

    return [
        f"{path}.original_module.{key}"
        for path, layer in model.named_modules()
        if isinstance(layer, ModulesToSaveWrapper) and not layer.disable_adapters
        if any(name in layer.modules_to_save for name in layer.active_adapters)
        for key in layer.original_module.state_dict()
    ]


def adapter_keys(model: Any) -> set[str]:
    """Returns the keys of the ``state_dict`` whose values the adapter's files have."""
    places = {
        tensor.data_ptr() for name in model.peft_config for tensor in _state(model, name).values()
    }
    return {
        key
        for key, tensor in model.state_dict().items()
        # PEFT stores the outputs of a prompt's encoder.
        if tensor.data_ptr() in places or key.startswith("prompt_encoder.")
    }


def _state(model: Any, name: str) -> State:
    from peft import get_peft_model_state_dict

    state: State = get_peft_model_state_dict(model, adapter_name=name, save_embedding_layers=False)
    return state


def write(model: Any, folder: Path) -> None:
    """Write the adapter. Other files in the folder stay. Raises: OSError."""
    from safetensors import SafetensorError

    with TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as temporary:
        written = Path(temporary)
        try:
            # By default, PEFT asks the hub about the base.
            model.save_pretrained(temporary, save_embedding_layers=_needs_embeddings(model))
        except SafetensorError as error:
            raise OSError(str(error)) from error
        first, *others = model.peft_config
        if not others and (written / first).is_dir():  # an adapter with a name of its own
            written /= first
        for config in list(written.rglob(ADAPTER_CONFIG)):
            place = folder / config.parent.relative_to(written)
            place.mkdir(parents=True, exist_ok=True)
            weights = config.with_name(ADAPTER_FILES[0])
            weights.chmod(config.stat().st_mode)  # safetensors lets only the owner read its files
            weights.replace(place / weights.name)
            config.replace(place / config.name)
        if classes := _classes_of(model):
            (written / ADAPTER_CLASSES).write_text(json.dumps(classes))
            (written / ADAPTER_CLASSES).replace(folder / ADAPTER_CLASSES)
        else:
            (folder / ADAPTER_CLASSES).unlink(missing_ok=True)


def _needs_embeddings(model: Any) -> bool:
    """Returns whether the vocabulary was resized, so the base's files lack its embeddings."""
    config: Any = getattr(model, "config", None)
    if not getattr(config, "name_or_path", ""):
        return False
    try:
        stored = type(config).from_pretrained(config.name_or_path, local_files_only=True)
    except OSError, ValueError:  # the base's files are not on this machine
        return False
    now, before = (getattr(one.get_text_config(), "vocab_size", None) for one in (config, stored))
    if now == before:
        return False
    layers = model.get_input_embeddings(), model.get_output_embeddings()
    # The layers that PEFT has wrapped for training are a part of the adapter already.
    return not all(one is None or hasattr(one, "original_module") for one in layers)


def _classes_of(model: Any) -> list[str]:
    return labels_in(getattr(model, "config", None))


def file_in(folder: Path) -> Path:
    """Returns the file with the weights of the adapter in this folder."""
    for name in ADAPTER_FILES:
        if (folder / name).is_file():
            return folder / name
    raise UserError(f"{folder} has no {ADAPTER_FILES[0]}. Name a file with weights.")


def is_adapter(model: Any, keys: Collection[str], file: Path | None) -> bool:
    """Returns whether these weights are an adapter, and not a ``state_dict`` of this model."""
    only_of_adapter = _state(model, model.active_adapter).keys() - model.state_dict().keys()
    return (file is not None and file.name in ADAPTER_FILES) or not only_of_adapter.isdisjoint(keys)


def as_state_dict(
    model: Any, adapter: Mapping[str, Any], file: Path | None
) -> tuple[State, list[str]]:
    """Returns an adapter's weights by the keys of the model's ``state_dict``, and a line for each
    weight of the model's adapter that it lacks. Raises: UserError if the adapters differ.
    """
    from peft import set_peft_model_state_dict

    name = model.active_adapter
    theirs = {key: torch.as_tensor(value) for key, value in adapter.items()}
    ours = _state(model, name)
    if file is not None and file.name in ADAPTER_FILES:
        _check_settings(model.peft_config[name], file.with_name(ADAPTER_CONFIG))
        _check_classes(_classes_of(model), file.with_name(ADAPTER_CLASSES))
    _check_layers(ours, theirs, getattr(model.base_model, "prefix", "prompt_embeddings"))
    fitting = {key: theirs[key] for key in ours if _shape(theirs, key) == _shape(ours, key)}
    said = [
        f"{key}: the task's weight is used, because the adapter has none of this shape"
        for key in ours
        if key not in fitting
    ]
    state = model.state_dict()
    before = {key: state[key].clone() for key in adapter_keys(model)}
    try:
        set_peft_model_state_dict(model, ours | fitting, adapter_name=name)
        found = {key: state[key].clone() for key in before}
    finally:  # the caller compares frozen weights, and other models may share them
        model.load_state_dict(before, strict=False)
    return found | {key: value for key, value in theirs.items() if key not in ours}, said


def _shape(state: State, key: str) -> tuple[int, ...] | None:
    return tuple(state[key].shape) if key in state else None


def _read(file: Path, kind: type) -> Any:
    """Returns the dict or the list in a JSON file; an empty one if there is no file."""
    try:
        return kind(json.loads(file.read_bytes()))
    except FileNotFoundError:
        return kind()
    except (OSError, TypeError, ValueError) as error:
        raise UserError(f"cannot read {file}: {describe(error, 120)}") from None


def _check_classes(ours: list[str], file: Path) -> None:
    """A head for another number of classes is not taken, so it needs no check."""
    theirs = _read(file, list)
    if len(theirs) == len(ours) and theirs != ours:
        listed = printable(repr(theirs), 300)
        remedy = f"Give the task classes={listed}."
        if {*map(str, theirs)} != {*ours}:
            remedy = f"To use this head for the task's classes, remove {file}."
        raise UserError(
            f"the adapter's head has outputs for {listed}, but the task for "
            f"{printable(repr(ours), 300)}. {remedy}"
        )


def _check_settings(config: Any, file: Path) -> None:
    theirs = _read(file, dict)
    inits = theirs.get("init_lora_weights"), getattr(config, "init_lora_weights", None)
    has_other_base = _change_of_base(inits[0]) != _change_of_base(inits[1])
    for key in (*_SETTINGS, "init_lora_weights") if has_other_base else _SETTINGS:
        ours = getattr(config, key, None)
        if key in theirs and (theirs[key] or None) != (ours or None):
            what = "the rank r" if key == "r" else key
            raise UserError(
                f"the adapter has {what} = {theirs[key]}, but the task has "
                f"{getattr(ours, 'value', ours)}. Give the task the settings in {file}."
            )


def _check_layers(ours: State, theirs: State, prefix: str) -> None:
    """prefix: what the keys of the adapter's own layers contain, unlike those of a new head."""
    for key in (key for key in ours | theirs if prefix in key):
        if key not in theirs or key not in ours:
            has, lacks = ("task", "adapter") if key in ours else ("adapter", "task")
            raise UserError(
                f"the {has} has {key}, but the {lacks} does not. Give the task the adapter's base "
                "model and target_modules."
            )
        if _shape(theirs, key) != _shape(ours, key):
            raise UserError(
                f"the adapter has {_shape(theirs, key)} in {key}, but the task needs "
                f"{_shape(ours, key)}. Give the task the adapter's rank and base model."
            )
