"""Stores the layers of a model as text, so that the model can be built without its task's data."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import keras

from fluffle.schemas import Plan
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.training.keras.building import new_model, seeded


def architecture_of(plan: Plan) -> str | None:
    """Returns the task's model without its weights, as JSON. Returns None if the text and the
    weights of a version would not be enough to build the model.
    """
    if plan.weights is not None:  # some weights come from model(), and are in no version
        return None
    with seeded(plan.seed):
        model = new_model(load_task(plan))
    try:
        config = keras.saving.serialize_keras_object(model)
        text = json.dumps({"model": config, "weights": _names_of_weights(model)})
    except Exception:  # a user's layer need not be serialisable
        return None
    return text if _is_of_keras(config) else None


def model_of(architecture: str) -> keras.Model:
    """Returns a new model from the result of ``architecture_of``. Raises: Keras's errors."""
    stored = json.loads(architecture)
    with seeded(0):
        model = keras.saving.deserialize_keras_object(stored["model"])
    if _names_of_weights(model) != stored["weights"]:
        raise ValueError("the model's weights are in another order than in the run")
    return model


def model_in(file: Path, names: Mapping[str, Any]) -> keras.Model:
    """Returns the model in a ``.keras`` file. names: the user's layers and functions by name."""
    with seeded(0):
        try:
            return keras.saving.load_model(file, custom_objects=dict(names))
        except TypeError, ValueError:  # a loss or a metric of the user is unknown here
            return keras.saving.load_model(file, custom_objects=dict(names), compile=False)


def _names_of_weights(model: keras.Model) -> list[str]:
    """Returns each weight's layer and name. The beginning of a path changes in a copy."""
    return ["/".join(weight.path.split("/")[-2:]) for weight in model.weights]


def _is_of_keras(config: Any) -> bool:
    """Returns whether a configuration names no class or function of the user."""
    if isinstance(config, list | tuple):
        return all(map(_is_of_keras, config))
    if not isinstance(config, dict):
        return True
    if config.get("class_name") == "__lambda__":
        return False
    if "module" in config and str(config["module"]).partition(".")[0] != "keras":
        return False
    return all(map(_is_of_keras, config.values()))
