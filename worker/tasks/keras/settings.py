"""Carries to a copy of a Keras model what the model has beside its configuration and its weights.

Keras makes a copy by calling each ``__init__`` again. This would draw other random constants, undo
what the script has changed since, and apply a ``kernel_regularizer`` that was set too late to act.
"""

from collections.abc import Sequence
from types import FunctionType
from typing import Any

import numpy as np

from fluffle.plugins.captured_globals import is_users

#: The attributes of each layer or weight, by name.
Settings = list[dict[str, Any]]

_PLAIN = (bool, int, float, str, np.generic, np.ndarray)
#: The classes of tensors that have a value, in TensorFlow and in JAX.
_TENSORS = ("EagerTensor", "ArrayImpl")


def settings_of(parts: Sequence[Any]) -> Settings:
    """Returns the penalties and constraints of weights, and the user's attributes of layers."""
    import keras

    of_keras = {*vars(keras.Model(name="blank")), "output_names"}
    of_keras.discard("call")  # Keras wraps each layer's, but a script may replace it
    return [
        {"regularizer": part.regularizer, "constraint": part.constraint}
        if isinstance(part, keras.Variable)
        else {
            name: _portable(value)
            for name, value in vars(part).items()
            if name not in of_keras
            and (_is_own_code(value) or (is_users(type(part).__module__) and _is_data(value)))
        }
        for part in parts
    ]


def apply_settings(parts: Sequence[Any], settings: Settings) -> None:
    """Give the layers and weights of a copy these settings."""
    import keras

    for part, own in zip(parts, settings, strict=True):
        for name, value in own.items():
            is_tensor = isinstance(value, np.ndarray) and _is_tensor(vars(part).get(name))
            setattr(part, name, keras.ops.convert_to_tensor(value) if is_tensor else value)


def _is_tensor(value: Any) -> bool:
    return type(value).__name__ in _TENSORS


def _is_own_code(value: Any) -> bool:
    code = getattr(value, "__func__", value)
    is_plain = isinstance(code, FunctionType) and not hasattr(code, "__wrapped__")
    return is_plain and is_users(code.__module__)


def _is_data(value: Any) -> bool:
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        return bool(value) and all(isinstance(one, _PLAIN) for one in value)
    return isinstance(value, _PLAIN) or _is_tensor(value)


def _portable(value: Any) -> Any:
    """Keras's lists and dicts belong to one layer, and another process may have another backend."""
    for kind in (list, dict):
        if isinstance(value, kind):
            return kind(value)
    return np.asarray(value) if _is_tensor(value) else value
