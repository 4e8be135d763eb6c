"""What the engines TensorFlow and JAX share: their models are those of Keras."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from fluffle.plugins.keras_2 import KERAS_FILES
from fluffle.plugins.user_code import HERE
from fluffle.schemas import Plan, Tensors
from fluffle.schemas.metadata.provenance import TaskFingerprint
from fluffle.worker.engines.interface import Engine, wrong_framework_error
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import InitialWeights

if TYPE_CHECKING:
    import keras


class KerasEngine(Engine):
    """An engine that is a backend of Keras."""

    suffix = ".keras"
    uses_keras = True

    def try_kernels(self, convolves: bool) -> None:
        from keras import ops

        x = ops.ones((8, 8), "float32")
        x = ops.softmax(ops.matmul(x * x, x))
        if convolves:
            kernel = ops.ones((3, 3, 1, 2), "float32")
            x = ops.conv(ops.reshape(x, (1, 8, 8, 1)), kernel, data_format="channels_last")
        ops.convert_to_numpy(x)

    def trial(self, plan: Plan) -> TaskFingerprint | None:
        if not plan.task.name.startswith(f"{HERE}:"):  # the text of a file has its constants
            return None
        from fluffle.worker.engines.keras_fingerprint import trial_of

        try:
            return trial_of(load_task(plan), self.gpu_name() or "cpu")
        except Exception:  # code that works only in the compiled training must not be refused
            return None

    def model(self, plan: Plan, weights: Tensors, state: Tensors | None = None) -> keras.Model:
        from fluffle.worker.training.keras.saving import keras_model

        with users_code(load_task(plan)):
            return keras_model(plan, weights, state)

    def predict(self, model: keras.Model, task: Task | None, x: NDArray[Any]) -> Any:
        import keras

        inputs = x if task is None else task.preprocess(keras.ops.convert_to_tensor(x))
        if x.dtype == "float64":  # ``predict`` would round long codes to float32
            return model.predict_on_batch(inputs)
        return model.predict(inputs, verbose=0)

    def with_preprocess(self, model: keras.Model, preprocess: Callable[[Any], Any]) -> keras.Model:
        import keras

        class WithPreprocess(keras.Model):  # type: ignore[misc]
            def __init__(self) -> None:
                super().__init__(autocast=False)  # a training gives preprocess the data's own dtype
                self.model, self.built = model, True

            def call(self, inputs: Any, training: bool = False) -> Any:
                return self.model(preprocess(inputs), training=training)

        whole = WithPreprocess()
        if model.compiled:
            whole.compile_from_config(model.get_compile_config())
        return whole

    def refusing_calls(self, model: keras.Model, refuse: Callable[..., NoReturn]) -> keras.Model:
        model.call = refuse
        return model

    def save(self, model: keras.Model, plan: Plan, path: Path) -> None:
        from fluffle.worker.training.keras.saving import save

        save(model, plan, path)

    def confusion(
        self, model: keras.Model, plan: Plan, weights: Tensors
    ) -> NDArray[np.int64] | None:
        from fluffle.worker.training.confusion_matrix import confusion

        return confusion(model, plan)

    def architecture(self, plan: Plan) -> str | None:
        from fluffle.worker.training.keras.architecture import architecture_of

        with users_code(load_task(plan)):
            return architecture_of(plan)

    def initial(self, plan: Plan, path: Path) -> InitialWeights:
        if path.suffix not in KERAS_FILES:
            raise wrong_framework_error(plan, path, "a .keras, .h5 or .npz file")
        from fluffle.worker.training.keras.weight_loading import transfer

        return transfer(plan, path)

    def initial_of_arrays(self, plan: Plan, arrays: Mapping[str, Any]) -> InitialWeights:
        by_name = {str(name).rpartition("/")[2]: array for name, array in arrays.items()}
        names = [f"arr_{number}" for number in range(len(arrays))]
        is_list = names and by_name.keys() == {*names}  # as np.savez names a list
        is_whole = all(re.fullmatch(r"(non_)?trainable/\d+", str(name)) for name in arrays)
        if not (is_list or (is_whole and plan.weights is not None)):
            return super().initial_of_arrays(plan, arrays)
        from fluffle.worker.training.keras.weight_loading import transfer

        return transfer(plan, [by_name[name] for name in names] if is_list else dict(arrays))
