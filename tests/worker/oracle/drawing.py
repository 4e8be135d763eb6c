"""Draws what one client trains: a model, its examples, a loss and an optimizer, from a seed.

Both sides of the oracle draw for themselves, so this module knows Keras and nothing of Fluffle.
"""

import random
from dataclasses import dataclass, field
from typing import Any

import keras
import numpy as np
from keras import layers

#: Name -> (learning rate, parameters of its own).
OPTIMIZERS: dict[str, tuple[float, dict[str, list[Any]]]] = {
    "SGD": (0.05, {"momentum": [0.9], "nesterov": [True]}),
    "Adam": (0.01, {"amsgrad": [True], "beta_1": [0.8], "epsilon": [1e-3]}),
    "AdamW": (0.01, {"amsgrad": [True], "weight_decay": [0.1]}),
    "Adadelta": (1.0, {"rho": [0.9]}),
    "Adafactor": (0.01, {"relative_step": [False], "beta_2_decay": [-0.6]}),
    "Adagrad": (0.05, {"initial_accumulator_value": [0.0, 0.5]}),
    "Adamax": (0.01, {"beta_2": [0.9]}),
    "Ftrl": (
        *(0.05,),
        {
            "l1_regularization_strength": [0.01],
            "l2_regularization_strength": [0.01],
            "l2_shrinkage_regularization_strength": [0.01],
            "initial_accumulator_value": [0.5],
        },
    ),
    "Lamb": (0.01, {"beta_1": [0.8]}),
    "Lion": (0.003, {"beta_1": [0.8]}),
    "Muon": (0.01, {"nesterov": [False], "ns_steps": [3], "exclude_layers": [["dense"]]}),
    "Nadam": (0.01, {"beta_1": [0.8]}),
    "RMSprop": (0.01, {"centered": [True], "momentum": [0.9]}),
    "ScheduleFreeAdamW": (0.01, {"warmup_steps": [3], "beta_1": [0.8]}),
}
_NAMES = [*OPTIMIZERS, *OPTIMIZERS]
#: Of every optimizer.
COMMON: dict[str, list[Any]] = {
    "weight_decay": [0.05],
    "gradient_accumulation_steps": [2, 3],
    "use_ema": [True],
}
CLIPS = ({"clipnorm": 0.1}, {"clipvalue": 0.01}, {"global_clipnorm": 0.3})


@dataclass
class Drawn:
    """What one client trains."""

    model: keras.Model
    x: Any
    y: Any
    #: For ``compile``.
    compiled: dict[str, Any]
    #: Name, learning rate, and parameters of the optimizer.
    optimizer: str
    learning_rate: float
    parameters: dict[str, Any]
    sample_weight: Any
    class_weight: dict[int, float] | None
    batch_size: int
    epochs: int
    #: Whether whoever draws gives the model itself, or a function that makes it.
    gives_model: bool
    #: The classes' names, by which a script may give ``class_weight``.
    classes: tuple[str, ...] = ()
    #: Words of the refusal, if the labels have a mistake that ``fit`` does not notice.
    cause: str | None = None
    #: What was drawn, for people.
    parts: list[str] = field(default_factory=list)


#: The first seeds go through every optimizer: as it is, and with all that it takes.
SYSTEMATIC = 2 * len(OPTIMIZERS)


def draw(seed: int, engine: str) -> Drawn:
    """The setting of this seed; always the same."""
    keras.utils.set_random_seed(seed)  # of initial weights
    return _Drawing(seed, engine).all()


class AddsLoss(layers.Layer):
    """Adds a loss of its own to the model's."""

    def call(self, x: Any) -> Any:
        """x, as it is."""
        self.add_loss(0.01 * keras.ops.mean(keras.ops.square(x)))
        return x


def largest_output(y: Any, predicted: Any) -> Any:
    return keras.ops.max(predicted, axis=-1)


def mean_output(y: Any, predicted: Any) -> Any:
    return keras.ops.mean(predicted, axis=-1)


class _Drawing:
    def __init__(self, seed: int, engine: str) -> None:
        self._seed = seed
        self._random = random.Random(seed)
        self._numbers = np.random.default_rng(seed)
        self._engine = engine
        self._parts: list[str] = []
        #: How many inputs have a name; what each output is; its steps, where it is a sequence.
        self._inputs = 0
        self._heads: list[str] = []
        self._steps: int | None = None
        self._systematic = seed < SYSTEMATIC
        self._examples = 24 if self._systematic else self._choose([8, 12, 12, 17, 24])
        #: Whether layers draw random numbers; whether something is masked.
        self._draws = self._masks = False

    def _choose(self, options: Any) -> Any:
        return self._random.choice(list(options))

    def _chance(self, share: float) -> bool:
        return self._random.random() < share

    def _note(self, what: str) -> None:
        self._parts.append(what)

    def all(self) -> Drawn:
        model, x = self._small() if self._systematic else self._model()
        y, compiled = self._targets(model)
        name, rate, parameters = self._optimizer()
        batch = 5 if self._systematic else self._choose([4, 5, 8, 100])
        if self._draws and self._engine == "jax":  # a padded batch draws other numbers
            batch = self._choose([b for b in (4, 6, 8, 12, 17, 24) if self._examples % b == 0])
        weights, of_class = self._weights(y)
        self._note(f"{name} {parameters}")
        self._note(f"{self._examples} examples by {batch}")
        epochs = 1 if self._systematic else self._choose([1, 1, 1, 2, 3])
        drawn = Drawn(
            model, x, y, compiled, name, rate, parameters, weights, of_class, batch, epochs,
            gives_model=self._chance(0.5), parts=self._parts,
        )  # fmt: skip
        if not self._systematic:
            self._as_people_write(drawn)
        return drawn

    def _as_people_write(self, drawn: Drawn) -> None:
        """Add references to the model, second metrics, names of classes, and wrong labels."""
        model, compiled, last = drawn.model, drawn.compiled, len(self._heads) - 1
        if self._chance(0.5):
            self._note("metrics and weighted_metrics")
            for key, metric in (("metrics", mean_output), ("weighted_metrics", largest_output)):
                each = [[metric] for _ in self._heads]
                compiled[key] = each if last else each[0]
        if drawn.class_weight and self._chance(0.7):
            self._note("classes named by digits")
            drawn.classes = ("2", "0", "1")
        if self._heads[last] == "binary" and self._chance(0.3):
            self._note("labels 1 and 2")
            (drawn.y[last] if isinstance(drawn.y, list) else drawn.y)[...] += 1
            losses = compiled["loss"]
            name = "binary_crossentropy"
            compiled["loss"] = [*losses[:last], name] if isinstance(losses, list) else name
            drawn.cause = "takes labels from 0 to 1"
        elif isinstance(compiled["loss"], str) and self._chance(0.5):
            self._note("a penalty on the script's model")
            loss, layer = keras.losses.get(compiled["loss"]), model.layers[-1]
            kernel = self._choose([lambda: model.layers[-1].kernel, lambda: layer.kernel])
            compiled["loss"] = lambda y, p: loss(y, p) + 0.1 * keras.ops.sum(kernel() ** 2)

    def _optimizer(self) -> tuple[str, float, dict[str, Any]]:
        """Name, learning rate and parameters."""
        everything = len(OPTIMIZERS) <= self._seed < SYSTEMATIC
        plain = self._seed < len(OPTIMIZERS)
        name = self._choose(OPTIMIZERS) if self._seed >= SYSTEMATIC else _NAMES[self._seed]
        rate, own = OPTIMIZERS[name]

        def has(share: float) -> bool:
            return everything or (not plain and self._chance(share))

        parameters = {key: self._choose(own[key]) for key in own if has(0.3)}
        parameters |= {key: self._choose(COMMON[key]) for key in COMMON if has(0.15)}
        if has(0.25):
            parameters |= self._choose(CLIPS)
        if parameters.get("use_ema"):
            parameters["ema_momentum"] = self._choose([0.5, 0.9])
            if has(0.4):
                parameters["ema_overwrite_frequency"] = 2
        return name, rate, parameters

    # ---- the model

    def _small(self) -> tuple[keras.Model, Any]:
        tensor, data = self._vector()
        return keras.Model(tensor, self._head(layers.Dense(4, "tanh")(tensor))), data

    def _model(self) -> tuple[keras.Model, Any]:
        kinds = [self._choose(["vector"] * 5 + ["sequence", "tokens", "image", "image"])]
        if self._chance(0.35):
            kinds.append(self._choose(["vector", "vector", "tokens"]))
        inputs, data, ends = [], [], []
        shared = layers.Dense(4, "tanh") if len(kinds) > 1 and self._chance(0.5) else None
        for kind in kinds:
            tensor, array = getattr(self, f"_{kind}")()
            inputs.append(tensor)
            data.append(array)
            end = self._after(kind, tensor, flat=len(kinds) > 1)
            if shared is not None:
                self._note("shared Dense")
                end = shared(layers.Dense(3)(end))
            ends.append(end)
        end = ends[0]
        if len(ends) > 1:
            end = layers.Concatenate()(ends)
        for _ in range(self._choose([0, 1, 2])):
            end = self._dense_like(end)
        outputs = [self._head(end)]
        if self._steps is None and self._chance(0.25):
            outputs.append(self._head(end))
            self._note("two outputs")
        if len(inputs) == 1 and len(outputs) == 1 and self._chance(0.8):
            return keras.Model(inputs[0], outputs[0]), data[0]
        model = keras.Model(inputs, outputs)
        if self._chance(0.5):
            return model, dict(zip([i.name for i in inputs], data, strict=True))
        return model, data

    def _normal(self, *shape: int) -> Any:
        return self._numbers.normal(size=(self._examples, *shape)).astype("float32")

    def _vector(self) -> Any:
        return keras.Input((5,), name=self._name()), self._normal(5)

    def _sequence(self) -> Any:
        data = self._normal(6, 3)
        if self._chance(0.5):
            data[::2, 4:] = 0
        return keras.Input((6, 3), name=self._name()), data

    def _tokens(self) -> Any:
        data = self._numbers.integers(1, 9, size=(self._examples, 6)).astype("int32")
        data[::3, 3:] = 0
        return keras.Input((6,), dtype="int32", name=self._name()), data

    def _image(self) -> Any:
        return keras.Input((6, 6, 2), name=self._name()), self._normal(6, 6, 2)

    def _name(self) -> str:
        self._inputs += 1
        return f"input{self._inputs}"

    def _after(self, kind: str, x: Any, flat: bool) -> Any:
        if kind == "image":
            return self._convolutions(x)
        if kind == "tokens":
            masked = self._chance(0.6)
            self._note(f"Embedding(mask_zero={masked})")
            self._masks |= masked
            x = layers.Embedding(9, 4, mask_zero=masked)(x)
        elif kind == "sequence" and self._chance(0.5):
            self._note("Masking")
            self._masks = True
            x = layers.Masking()(x)
        if kind == "vector":
            return self._dense_like(x) if self._chance(0.6) else x
        return self._recurrent(x, flat)

    def _recurrent(self, x: Any, flat: bool) -> Any:
        for _ in range(self._choose([0, 1])):
            kind = self._choose(["GRU", "TimeDistributed", "LayerNormalization", "Attention"])
            self._note(kind)
            if kind == "GRU":
                x = layers.GRU(3, return_sequences=True)(x)
            elif kind == "TimeDistributed":
                x = layers.TimeDistributed(layers.Dense(3, "tanh"))(x)
            elif kind == "LayerNormalization":
                x = layers.LayerNormalization()(x)
            else:
                x = layers.MultiHeadAttention(2, 2)(x, x)
        ends = ["LSTM", "GRU", "SimpleRNN", "Bidirectional", "GlobalAveragePooling1D", "Conv1D"]
        if not flat:
            ends += ["steps", "steps"]
        end = self._choose(ends)
        self._note(end)
        match end:
            case "steps":
                self._steps = x.shape[1]
                return x
            case "Bidirectional":
                return layers.Bidirectional(layers.GRU(2))(x)
            case "GlobalAveragePooling1D":
                return layers.GlobalAveragePooling1D()(x)
            case "Conv1D":
                return layers.Flatten()(layers.Conv1D(3, 3, activation="relu")(x))
        return getattr(layers, end)(3)(x)

    def _convolutions(self, x: Any) -> Any:
        for _ in range(self._choose([1, 1, 2])):
            kind = self._choose(["Conv2D", "Conv2D", "DepthwiseConv2D", "SeparableConv2D"])
            self._note(kind)
            more = {} if kind == "DepthwiseConv2D" else {"filters": 3}
            padding = self._choose(["same", "valid"]) if x.shape[1] > 3 else "same"
            kernel = self._choose([2, 3])
            kind = getattr(layers, kind)
            x = kind(kernel_size=kernel, padding=padding, activation="relu", **more)(x)
            if self._chance(0.3):
                self._note("BatchNormalization")
                x = layers.BatchNormalization()(x)
            if self._chance(0.4) and x.shape[1] > 3:
                pool = self._choose(["MaxPooling2D", "AveragePooling2D"])
                self._note(pool)
                x = getattr(layers, pool)(2)(x)
        return self._choose([layers.Flatten(), layers.GlobalAveragePooling2D()])(x)

    def _dense_like(self, x: Any) -> Any:
        kinds = ["Dense", "Dense", "regularized", "constrained", "BatchNormalization"]
        kinds += ["LayerNormalization", "Dropout", "nested", "twice", "frozen", "AddsLoss", "PReLU"]
        kinds += ["activity", "residual"]
        kind = self._choose(kinds)
        self._note(kind)
        size = x.shape[-1]
        match kind:
            case "Dense":
                return layers.Dense(4, self._choose(["relu", "tanh", "gelu", None]))(x)
            case "regularized":
                return layers.Dense(4, kernel_regularizer="l2", bias_regularizer="l1")(x)
            case "constrained":
                constraint = self._choose(["non_neg", "unit_norm", "max_norm"])
                return layers.Dense(4, kernel_constraint=constraint)(x)
            case "Dropout":
                self._draws = True
                return layers.Dropout(0.3)(layers.Dense(6)(x))
            case "nested":
                inner = keras.Sequential([keras.Input(x.shape[1:]), layers.Dense(3, "tanh")])
                return layers.Concatenate()([inner(x), inner(layers.Dense(size)(x))])
            case "twice":
                again = layers.Dense(size, "tanh")
                return again(again(x))
            case "frozen":
                return layers.Dense(4, trainable=False)(x)
            case "AddsLoss":
                return AddsLoss()(x)
            case "activity":
                return layers.Dense(4, activity_regularizer="l2")(x)
            case "residual":
                return layers.Add()([x, layers.Dense(size, "relu")(x)])
        return getattr(layers, kind)()(x)

    # ---- the loss

    def _head(self, x: Any) -> Any:
        kind = self._choose(["measured", "binary", "labels", "one_hot"])
        self._heads.append(kind)
        units = {"measured": self._choose([1, 2]), "binary": 1}.get(kind, 3)
        activation = {"measured": None, "binary": "sigmoid"}.get(kind, "softmax")
        return layers.Dense(units, activation, name=f"{kind}{len(self._heads)}")(x)

    def _targets(self, model: keras.Model) -> Any:
        targets, losses = [], []
        for kind, output in zip(self._heads, model.outputs, strict=True):
            y, loss = self._target(kind, (self._examples, *output.shape[1:]))
            targets.append(y)
            losses.append(loss)
        self._note(f"losses {[getattr(one, 'name', one) for one in losses]}")
        if len(losses) == 1:
            single = not isinstance(model.output, list)
            return (targets[0] if single else targets), {"loss": losses[0] if single else losses}
        compiled: dict[str, Any] = {"loss": losses}
        if self._chance(0.5):
            compiled["loss_weights"] = [1.0, 0.3]
        return targets, compiled

    def _target(self, kind: str, shape: tuple[int, ...]) -> Any:
        losses = keras.losses
        if kind == "measured":
            y = self._numbers.normal(size=shape).astype("float32")
            names = ["mse", "mae", "huber", "log_cosh", losses.MeanSquaredError()]
            return y, self._choose([*names, losses.MeanSquaredError(reduction="sum")])
        if kind == "binary":
            y = self._numbers.integers(2, size=shape).astype("float32")
            objects = [losses.BinaryCrossentropy(label_smoothing=0.1), losses.Hinge()]
            return y, self._choose(["binary_crossentropy", "binary_focal_crossentropy", *objects])
        labels = self._numbers.integers(3, size=shape[:-1]).astype("int32")
        if kind == "labels":
            return labels, "sparse_categorical_crossentropy"
        one_hot = np.eye(3, dtype="float32")[labels]
        smoothed = losses.CategoricalCrossentropy(label_smoothing=0.1)
        return one_hot, self._choose(["categorical_crossentropy", "kl_divergence", smoothed])

    def _weights(self, y: Any) -> Any:
        if self._steps is not None or self._chance(0.6):
            return None, None
        if self._heads == ["labels"] and not isinstance(y, list) and self._chance(0.5):
            self._note("class_weight")
            return None, {0: 0.5, 2: 3.0}
        self._note("sample_weight")
        return self._numbers.uniform(0, 2, self._examples).astype("float32"), None
