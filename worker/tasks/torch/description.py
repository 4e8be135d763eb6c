"""Describes the objects that ``torch_task`` gets, for the record of a run's code."""

import dis
import hashlib
import inspect
from functools import lru_cache
from typing import Any

from fluffle.plugins.code_files import comments_on


def is_module(given: object) -> bool:
    """Returns whether this is an ``nn.Module``, and not a class or a function that makes one."""
    return hasattr(given, "state_dict") and not inspect.isclass(given)


def describe_model(model: Any, loss: Any, precision: str | None, loading: dict[str, Any]) -> str:
    """Describes what the text of the task's functions does not show, so that a run that continues
    notices another layer or loss.
    """
    texts = [f"mixed_precision: {precision}"]
    for name, value in loading.items():
        if value is not None and value is not False:
            texts.append(f"{name}: {value if isinstance(value, int | str) else type(value)}")
    kinds = [model] if inspect.isclass(model) else []
    for module in filter(is_module, (model, loss)):
        texts.append(repr(module))
        kinds += map(type, module.modules())
        # The text of many layers lacks settings, such as the number of heads or an adapter's scale.
        # A model's texts are often paths.
        kinds_of_values = (int, float, str) if module is loss else (int, float)
        settings = repr([_settings_of(layer, kinds_of_values) for layer in module.modules()])
        texts.append(f"settings: {hashlib.sha256(settings.encode()).hexdigest()}")
    if is_module(loss):
        texts.append(repr(dict(loss.named_buffers())))
    return comments_on(texts, kinds)


def _settings_of(layer: Any, kinds: tuple[type, ...]) -> list[tuple[str, object]]:
    """Returns the layer's public attributes that consist of these kinds of values, and that only
    its ``__init__`` sets. Others may change whenever the user calls the model.
    """

    def is_setting(value: object) -> bool:
        if isinstance(value, dict | tuple):
            return all(map(is_setting, value.values() if isinstance(value, dict) else value))
        return isinstance(value, kinds)

    kind: type = type(layer)
    return sorted(
        (name, value)
        for name, value in vars(layer).items()
        if name[0] != "_" and is_setting(value) and name not in set_later(kind)
    )


@lru_cache(maxsize=256)
def set_later(kind: type) -> set[str]:
    """Returns the attributes that methods assign after the object was made."""
    return {
        instruction.argval
        for one in kind.__mro__
        for name, member in vars(one).items()
        if name not in ("__init__", "__setstate__") and inspect.isfunction(member)
        if inspect.isfunction(method := inspect.unwrap(member))
        for instruction in dis.get_instructions(method)
        if instruction.opname == "STORE_ATTR"
    }
