"""Recognises the objects and errors of code for Keras 2, which TensorFlow had up to 2.15."""

import re

from fluffle.base.errors import UserError

KERAS_FILES = (".keras", ".h5", ".hdf5")
SAVE_WEIGHTS = (
    'Where the model still loads, call model.save_weights("first.h5") in Keras 2, or '
    'model.save_weights("first.weights.h5") in Keras 3, and begin with this file.'
)
_MODULES = ("tf_keras.", "tensorflow.python.keras.")
_IMPORT = (
    'Write "import keras" in place of tf_keras or tensorflow.python.keras, and do not set '
    "TF_USE_LEGACY_KERAS"
)
#: What an error says, and what to change.
_CHANGES = (
    (
        r"optimizers\.legacy",
        "Do not install tf_keras, but remove .legacy from the optimizer's name",
    ),
    (r"not recognized: .*'lr'", "Write learning_rate= in place of lr="),
    (r"(?<!_)tf_keras|tensorflow\.python\.keras|TF_USE_LEGACY_KERAS", _IMPORT),
    (r"keras\.(layers|optimizers).*experimental", "Remove .experimental and .preprocessing"),
    (r"keras\.backend' has no attribute", "The functions of keras.backend are now in keras.ops"),
    (r"np_utils|vis_utils", "Import its functions from keras.utils"),
    (
        r"No module named '(tensorflow\.)?keras\.(engine|layers\.\w+)",
        "Import each layer from keras.layers, and Model from keras",
    ),
    (r"keras\.preprocessing\.(text|image)", "Import it from tensorflow.keras.preprocessing"),
    (r"keyword arguments .*'batch_input_shape'", "Give it to keras.Input as batch_shape="),
    (r"keyword arguments .*'input_(length|dim)'", "Give the shape to keras.Input instead"),
    (r"Cannot convert '\d+' to a shape", "Write the shape as a tuple, such as (10,)"),
    (r"CuDNN(LSTM|GRU)", "Use LSTM or GRU, which use cuDNN by themselves"),
    (
        r"KerasTensor cannot be used as input to a TensorFlow",
        "Use keras.ops there, such as keras.ops.mean in place of tf.reduce_mean",
    ),
)


def refuse_keras_2(given: object) -> None:
    """Raises: UserError if this is an object of Keras 2."""
    kinds = (f"{kind.__module__}." for kind in type(given).__mro__)
    if any(kind.startswith(_MODULES) for kind in kinds):
        raise UserError(
            f"this {type(given).__name__} belongs to Keras 2, but Fluffle trains with Keras 3. "
            f"{_IMPORT}. Also remove .legacy from an optimizer's name, and write learning_rate= "
            "in place of lr=."
        )


def keras_2_hint(text: str) -> str:
    """Returns sentences to append if an error's text shows code for Keras 2; otherwise ""."""
    change = next((change for sign, change in _CHANGES if re.search(sign, text)), None)
    return f" This is code for Keras 2, but Fluffle has Keras 3. {change}." if change else ""
