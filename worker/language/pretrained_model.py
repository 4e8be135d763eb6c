"""Loads the pretrained model and its tokenizer, and adds the adapter.

If ``lora`` is a rank, the adapter leaves out the experts and the router of a mixture of experts. If
the user has resized the vocabulary, a saved adapter also includes the embeddings.
"""

import copy
import hashlib
import json
import logging
import math
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fluffle.base.errors import describe
from fluffle.base.global_random import temporary_seed
from fluffle.base.memory import release_memory
from fluffle.schemas import UserError
from fluffle.worker.data.declared_classes import labels_in
from fluffle.worker.language.earlier import is_earlier_run
from fluffle.worker.language.labels import check_head

_log = logging.getLogger(__name__)

#: LoRA scales by alpha / rank. With a fixed alpha, one learning rate suits all ranks.
_ALPHA = 16
#: The default of ``max_length``, unless the model takes fewer tokens.
_LENGTH = 512


@dataclass(frozen=True)
class Base:
    """The arguments of ``language_task`` that describe the model."""

    model: Any
    tokenizer: Any
    lora: Any
    sha256: str | None
    #: Whether the models of the user's function have an adapter. It is empty until the first call.
    _adapters: set[bool] = field(default_factory=set, compare=False)

    @property
    def name(self) -> str:
        """The model's name in messages."""
        return self.model if isinstance(self.model, str) else "the model"

    @property
    def is_function(self) -> bool:
        """Whether a function of the user makes the model."""
        return not (isinstance(self.model, str) or hasattr(self.model, "state_dict"))

    def has_adapter(self) -> bool:
        """Returns whether only an adapter trains. This may call the user's function once."""
        if self.lora is not None or not self.is_function:
            return self.lora is not None or hasattr(self.model, "peft_config")
        if not self._adapters:
            with (
                temporary_seed(0),
                suppress(Exception),
            ):  # the run's checks report it, with its place
                self._call_factory()
            release_memory()
        return any(self._adapters)

    def _call_factory(self) -> Any:
        model = self.model()
        self._adapters.add(hasattr(model, "peft_config"))
        return model

    def tokenizer_in(self, folder: Path) -> Any:
        """Returns the tokenizer. folder: where relative paths begin."""
        from transformers import AutoTokenizer

        given = self.tokenizer
        if given is None:
            given = self.model if isinstance(self.model, str) else _origin_of(self.model)
        if not isinstance(given, str):
            return given
        with _loading(given, folder) as place:
            return AutoTokenizer.from_pretrained(place, trust_remote_code=False)

    def length(self, folder: Path, tokenizer: Any, wanted: int | None) -> int:
        """Returns the largest number of tokens in a text."""
        most = int(min(positions_of(self._config(folder)), tokenizer.model_max_length))
        if wanted is not None and wanted > most:
            raise UserError(f"max_length={wanted}, but {self.name} takes at most {most} tokens")
        return wanted or min(_LENGTH, most)

    def labels(self, folder: Path) -> list[str]:
        """Returns the labels that the model names."""
        return labels_in(self._config(folder))

    def made(
        self, folder: Path, tokenizer: Any, classes: Sequence[str], are_declared: bool, logs: bool
    ) -> Any:
        """Returns a new model with its adapter.

        classes: those of a classifier. are_declared: whether the user has listed them.
        logs: whether to log the model's size and hash.
        """
        model, new = self._new_model(folder, classes)
        _check_fits(model, tokenizer, classes, self.name)
        if classes and not new:
            check_head(self._config(folder) or model.config, classes, are_declared, self.name)
        if classes:
            _name_outputs(model.config, classes)
            # By this token, a decoder finds a text's end.
            for config in (model.config, model.config.get_text_config()):
                config.pad_token_id = padding_of(tokenizer)
        logs = logs and _log.isEnabledFor(logging.INFO)
        found = _sha256_of(model, tokenizer, new) if logs or self.sha256 else None
        if self.sha256 not in (None, found) and self.sha256 != _sha256_of(
            model, tokenizer, new, as_loaded=True
        ):
            raise UserError(
                f"{model.name_or_path or self.name} has other weights or another tokenizer than "
                f"the task pins: sha256={found!r}, not {self.sha256!r}"
            )
        if self.lora is not None:
            model = _add_adapter(model, self.lora, bool(classes), new)
        trained = [one for one in model.parameters() if one.requires_grad]
        if hasattr(self.model, "state_dict"):  # training must not change the user's object
            for parameter in trained:
                parameter.data = parameter.data.clone()
        if logs:
            count = sum(one.numel() for one in trained)
            _log.info("%s", f"{self.name}: {count:,} weights train; the base has sha256={found!r}")
        return model

    def known_sha256(self, folder: Path, tokenizer: Any, classes: Sequence[str]) -> str | None:
        """Returns the base's hash; None for an unpinned object, which may have random parts."""
        if self.sha256 or not isinstance(self.model, str):
            return self.sha256
        model, new = self._load_pretrained(folder, classes)
        return _sha256_of(model, tokenizer, new, as_loaded=is_earlier_run())

    def _config(self, folder: Path) -> Any:
        """Returns None for a function, because only its model has a configuration."""
        from transformers import AutoConfig

        if not isinstance(self.model, str):
            return getattr(self.model, "config", None)
        with _loading(self.model, folder) as place:
            return AutoConfig.from_pretrained(place, trust_remote_code=False)

    def _new_model(self, folder: Path, classes: Sequence[str]) -> tuple[Any, list[str]]:
        """As ``_load_pretrained``, also for a user's object or function."""
        if isinstance(self.model, str):
            return self._load_pretrained(folder, classes)
        if not hasattr(self.model, "state_dict"):
            return self._call_factory(), []
        # Initialisations such as OLoRA write into the base.
        writes = getattr(self.lora, "init_lora_weights", True) not in (True, False, "gaussian")
        return copy.deepcopy(self.model) if writes else _sharing_copy(self.model), []

    def _load_pretrained(self, folder: Path, classes: Sequence[str]) -> tuple[Any, list[str]]:
        """Returns the model, and the names of its weights that are not pretrained."""
        import torch
        from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

        config = self._config(folder)
        kind: Any = AutoModelForSequenceClassification if classes else AutoModelForCausalLM
        if classes:
            _name_outputs(config, classes)
        else:
            _check_causal(config, self.name)
        with _loading(self.model, folder) as place:
            model, report = kind.from_pretrained(
                place,
                config=config,
                dtype=torch.float32,  # most processors are many times slower with 16 bits
                ignore_mismatched_sizes=bool(classes),
                output_loading_info=True,
                trust_remote_code=False,
            )
        resized = [one if isinstance(one, str) else one[0] for one in report["mismatched_keys"]]
        new = sorted({*report["missing_keys"], *resized})
        if new and not classes:
            raise UserError(f"{self.name} has no pretrained {new[0]}, so it cannot continue texts")
        return model, new


def positions_of(config: Any) -> float:
    """Returns for how many tokens a model has room. A model without a limit may state -1."""
    positions = getattr(config, "max_position_embeddings", None) or 0
    return positions if positions > 0 else math.inf


def padding_of(tokenizer: Any) -> int:
    """Returns the token that fills a batch. The attention mask hides it."""
    named = (tokenizer.pad_token_id, tokenizer.eos_token_id)
    return next((int(one) for one in named if one is not None), 0)


def _name_outputs(config: Any, classes: Sequence[str]) -> None:
    config.problem_type = "single_label_classification"
    config.id2label = dict(enumerate(classes))
    config.label2id = {name: number for number, name in enumerate(classes)}


def _origin_of(model: Any) -> str:
    if not getattr(model, "name_or_path", ""):
        raise UserError("the model does not say where its tokenizer is. Pass tokenizer=.")
    return str(model.name_or_path)


def save_pretrained(model: Any, tokenizer: Any, folder: Path) -> None:
    """Write a folder for ``from_pretrained``, unless the model has an adapter. Raises: OSError."""
    from safetensors import SafetensorError

    if hasattr(model, "peft_config"):
        return
    try:
        with _without_reports():
            model.save_pretrained(folder)
            tokenizer.save_pretrained(folder)
    except (SafetensorError, RuntimeError, ValueError) as error:  # as for an invalid configuration
        _log.warning("Transformers cannot write %s: %s", folder, describe(error, 300))


@contextmanager
def _loading(name: str, folder: Path) -> Iterator[str]:
    """Yields the folder with this name, or else the name on the hub."""
    is_local = (folder / name).is_dir()
    if is_local and (folder / name / "adapter_config.json").exists():
        raise UserError(f"{name} is an adapter. Name its base here, and pass it as initial=.")
    try:
        with _without_reports():
            yield str(folder / name) if is_local else name
    except Exception as error:  # the network and the file formats have their own errors
        what = "cannot be loaded" if is_local else f"is no folder in {folder}, and the hub fails"
        raise UserError(f"{name} {what}: {describe(error, 300)}") from error


@contextmanager
def _without_reports() -> Iterator[None]:
    """A run loads its model several times, and has a display of its own."""
    from transformers.utils import logging as reports

    level = reports.get_verbosity()
    # The switch for the bars would also hide those of downloads. Older releases have no hook.
    hooks = getattr(reports, "set_tqdm_hook", lambda hook: None)
    hook = hooks(lambda bar, args, options: bar(*args, **options | {"disable": True}))
    reports.set_verbosity_error()
    try:
        yield
    finally:
        reports.set_verbosity(level)
        hooks(hook)


def _check_causal(config: Any, name: str) -> None:
    """An encoder sees the token that it should predict."""
    from transformers import MODEL_FOR_MASKED_LM_MAPPING

    is_masked = type(config) in MODEL_FOR_MASKED_LM_MAPPING
    is_encoder = is_masked and not getattr(config, "is_decoder", False)
    if is_encoder or getattr(config, "is_encoder_decoder", False):
        raise UserError(
            f"{name} is no causal language model. Choose one, or train a classifier with text=… "
            "and label=…."
        )


def _check_fits(model: Any, tokenizer: Any, classes: Sequence[str], name: str) -> None:
    """Raises: UserError if the model is of another kind than the data need."""
    if not hasattr(model, "can_generate"):
        raise UserError(f"the model is a {type(model).__name__}, not a model of Transformers")
    if classes and (model.can_generate() or model.config.num_labels != len(classes)):
        raise UserError(
            f"the texts have {len(classes)} classes. Load the model with "
            f"AutoModelForSequenceClassification and num_labels={len(classes)}. To predict a "
            "number instead, use fl.torch_task with step=lambda model, batch: model(**batch)."
        )
    if not classes:
        _check_causal(model.config, name)
    if not (classes or model.can_generate()):
        raise UserError("the texts have no label, so load the model with AutoModelForCausalLM")
    embeddings = getattr(model.get_input_embeddings(), "num_embeddings", len(tokenizer))
    if len(tokenizer) > embeddings:
        raise UserError(
            f"the tokenizer has {len(tokenizer):,} tokens, but {name} only {embeddings:,}. Pass "
            "the model's own tokenizer, or call model.resize_token_embeddings(len(tokenizer))."
        )


def _sharing_copy(model: Any) -> Any:
    """Returns a copy whose parameters share their memory with the model's."""
    from torch import nn

    plain = (one for one in model.parameters() if type(one) is nn.Parameter)
    shared = {id(one): nn.Parameter(one.detach(), one.requires_grad) for one in plain}
    return copy.deepcopy(model, shared)


def _sha256_of(model: Any, tokenizer: Any, new: list[str], as_loaded: bool = False) -> str:
    """Returns one hash of the pretrained weights, the vocabulary and the chat template.

    Transformers 5 renames and fuses weights when it loads them, so they count as in the files.
    as_loaded: they count as in the model, as in the hashes of release 0.4.0.
    """
    import torch
    from transformers import modeling_utils

    weights = {name: one.data for name, one in model.named_parameters() if name not in new}
    as_in_files = getattr(modeling_utils, "revert_weight_conversion", None)
    is_changed = hasattr(model, "peft_config") or getattr(model, "is_quantized", False)
    if as_in_files and not (as_loaded or is_changed):
        weights = as_in_files(model, weights)
    words = [tokenizer.get_vocab(), tokenizer.chat_template]
    digest = hashlib.sha256(json.dumps(words, sort_keys=True).encode())
    for _, weight in sorted(weights.items()):
        digest.update(weight.flatten().view(torch.uint8).numpy(force=True).data)
    return digest.hexdigest()


def _add_adapter(model: Any, lora: Any, classifies: bool, new: list[str]) -> Any:
    """Returns the model with an adapter, which includes the layers of the new weights."""
    from peft import LoraConfig, get_peft_model

    if hasattr(model, "peft_config"):
        raise UserError("the model has an adapter already. Remove lora=.")
    if isinstance(lora, int):
        config = LoraConfig(r=lora, lora_alpha=_ALPHA, target_modules=_linear_layers(model, new))
    else:
        config = copy.deepcopy(lora)  # peft fills it in
    kind = "SEQ_CLS" if classifies else "CAUSAL_LM"
    if config.task_type not in (None, kind):
        raise UserError(f"for these data, lora= needs task_type={kind!r}")
    config.task_type = kind
    if new:
        layers = {name.rpartition(".")[0] for name in new}
        config.modules_to_save = sorted({*(config.modules_to_save or ()), *layers})
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft sets it for each layer
        try:
            return get_peft_model(model, config)
        except ValueError as error:
            raise UserError(f"lora= does not fit the model: {describe(error, 300)}") from error


def _linear_layers(model: Any, new: list[str]) -> list[str]:
    """Returns the linear layers below the head. PEFT's "all-linear" takes parts of some heads."""
    from torch import nn
    from transformers.pytorch_utils import Conv1D

    body = {id(one) for one in model.base_model.modules() if isinstance(one, nn.Linear | Conv1D)}
    for block in model.modules():
        # Experts and their router are linear layers only before Transformers 5.
        if isinstance(getattr(block, "experts", None), nn.ModuleList) and not is_earlier_run():
            body -= {*map(id, block.experts.modules()), id(getattr(block, "gate", None))}
    layers = model.named_modules()
    return [name for name, one in layers if id(one) in body and f"{name}.weight" not in new]
