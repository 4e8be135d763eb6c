"""Makes sure that a run's model gets each input preprocessed exactly once.

No value shows whether an input is already prepared, so the user says it. Until then, the model of a
task with ``preprocess`` can be read and saved, but not called.
"""

from collections.abc import Callable
from typing import Any, NoReturn

from fluffle.schemas import UserError

Preprocess = Callable[[Any], Any]


def _refuse(*_: object, **__: object) -> NoReturn:
    raise UserError(
        "the run's task has a preprocess, which this model lacks. For inputs like those of the "
        "task's data, use run.model_of(preprocess=True). If you prepare the inputs yourself, use "
        "run.model_of(preprocess=False)."
    )


def undecided(model: Any, is_keras: bool) -> Any:
    """Returns the model, which now refuses to be called."""
    if is_keras:
        model.call = _refuse
    else:
        model.register_forward_pre_hook(_refuse)
    return model


def keras_with(model: Any, preprocess: Preprocess) -> Any:
    """Returns a Keras model that preprocesses its inputs, and has the given one as ``model``."""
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


def torch_with(model: Any, preprocess: Preprocess) -> Any:
    """The same for PyTorch."""
    from torch import nn

    from fluffle.worker.engines.torch.step.forward_and_loss import call_model

    class WithPreprocess(nn.Module):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def forward(self, x: Any) -> Any:
            return call_model(self.model, preprocess(x))

    return WithPreprocess().eval()
