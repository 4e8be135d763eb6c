"""Reads the files in which Keras 2 or 3 has saved a model or its weights."""

import io
import math
import tempfile
import zipfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import h5py
import keras

from fluffle.base.errors import describe
from fluffle.plugins.keras_2 import SAVE_WEIGHTS
from fluffle.schemas import UserError


def read_model(path: Path, build: Callable[[], keras.Model]) -> tuple[keras.Model, list[str]]:
    """Returns the file's model, and warnings. Raises: UserError if the file cannot be read.

    build: makes the task's model. It gets the weights if the file has no model, or one that needs
    code, such as a layer of the user's own.
    """
    errors = []
    suffix, has_model = _format_of(path)
    with tempfile.TemporaryDirectory() as folder:
        link = Path(folder, f"model{suffix}")  # Keras goes by the name, and not by the content
        link.symlink_to(path.resolve())
        try:
            if has_model:
                return keras.models.load_model(link, compile=False), []
        except Exception as error:  # Keras raises many kinds of errors
            errors.append(error)
        model = build()
        try:
            model.load_weights(link)
        except Exception as error:
            errors.append(error)
        else:
            return model, _warnings_of_rest(path, model)
    why = describe(errors[0], 300).replace(str(link), str(path))
    advice = f" … The file may be from Keras 2. {SAVE_WEIGHTS}" if _may_be_older(path) else ""
    raise UserError(f"cannot read a Keras model from {path}: {why}{advice}") from errors[0]


def _format_of(path: Path) -> tuple[str, bool]:
    """Returns the suffix that Keras 3 expects, and whether the file describes a model."""
    if h5py.is_hdf5(path):
        with h5py.File(path, "r") as file:
            has_model = "model_config" in file.attrs
            return ".h5" if has_model or "layer_names" in file.attrs else ".weights.h5", has_model
    if not zipfile.is_zipfile(path):
        raise UserError(f"{path} is damaged, or was not saved by Keras. Save the model again.")
    return ".keras", True


def _warnings_of_rest(path: Path, model: keras.Model) -> list[str]:
    """``load_weights`` passes over the layers that the model lacks."""
    sizes = []

    def count(name: str, entry: object) -> None:
        if isinstance(entry, h5py.Dataset) and "optimizer" not in name and "metric" not in name:
            sizes.append(entry.size if entry.ndim > 1 else 0)

    weights = path if h5py.is_hdf5(path) else io.BytesIO(_entry(path, "model.weights.h5"))
    with h5py.File(weights, "r") as file:
        file.visititems(count)
    if sum(sizes) <= sum(math.prod(v.shape) for v in model.weights if len(v.shape) > 1):
        return []
    return ["the file has more layers than the task's model, which has got only the first ones"]


def _entry(path: Path, name: str) -> bytes:
    with zipfile.ZipFile(path) as archive:
        return archive.read(name)


def _may_be_older(path: Path) -> bool:
    with suppress(OSError, KeyError, zipfile.BadZipFile):
        return b'"keras_version": "2' in _entry(path, "metadata.json")
    return bool(h5py.is_hdf5(path))
