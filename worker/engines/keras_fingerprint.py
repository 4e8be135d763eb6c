"""Measures what a Keras task does on one batch."""

import math
from functools import partial

import keras
import numpy as np

from fluffle.schemas.metadata.provenance import TaskFingerprint
from fluffle.worker.data.nested_arrays import count_examples, map_structure, targets_or_none
from fluffle.worker.engines.task_fingerprint import BATCH, checksum_of, measure_trial, trial_values
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.keras.sample_weights import broadcast_weights, weights_of
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.training.keras.building import new_model, seeded
from fluffle.worker.training.keras.variables import generators_of, overrides_method
from fluffle.worker.type_aliases import Tensor


def trial_of(task: Task, device: str) -> TaskFingerprint | None:
    """Returns None if the task does not do the same twice, or if only the model knows its loss."""
    with seeded(task.seed):
        model = new_model(task)
    if overrides_method(model, "train_step"):
        return None
    compile_model(task, model, "sgd")
    floats = [one for one in model.weights if "float" in one.dtype]
    # Keras has a layer's outputs on the last axis.
    values = [
        (one, keras.ops.convert_to_tensor(trial_values(tuple(one.shape)[::-1]).T, one.dtype))
        for one in floats
    ]
    return measure_trial(
        partial(_loss, task, model, values),
        made_with=f"keras {keras.__version__} with {keras.backend.backend()} on {device}",
        weights=sum(math.prod(one.shape) for one in floats),
        is_coarse=device != "cpu" or any("16" in one.compute_dtype for one in layers_of(model)),
        first=checksum_of(one.numpy() for one in floats),
    )


def _loss(task: Task, model: keras.Model, values: list[tuple[keras.Variable, Tensor]]) -> float:
    seeds = [(one, np.array([number, 0])) for number, one in enumerate(generators_of(model))]
    examples = examples_of(task, "dataset")
    rows = np.arange(fixed_batch_size(model) or BATCH) % count_examples(examples.y)
    x, y = (map_structure(lambda array: keras.ops.array(array[rows]), one) for one in examples)
    weights = weights_of(task, examples)
    # All models of a task may share a part, such as a pretrained one, which must not change.
    with seeded(task.seed), keras.StatelessScope([*values, *seeds], collect_losses=True):
        predicted = model(task.preprocess(x), training=True)
        of_batch = None if weights is None else broadcast_weights(weights[rows], predicted)
        return float(model.compute_loss(x, targets_or_none(y), predicted, of_batch, training=True))
