"""``[training]`` and ``[weights]``: how clients train, and which weights they send."""

from typing import Annotated, Literal, get_args

from pydantic import BeforeValidator, Field, TypeAdapter

from fluffle.schemas.table_base import MayChange, NonNegative, OnlyWith, PlanTable, Positive, Scalar
from fluffle.schemas.tables.learning_rate_schedules import (
    Schedule,
    VersionSchedule,
    differ_in_length,
)

#: ``worker/engines/registry.py`` has an engine for each of these names.
EngineName = Literal["tensorflow", "jax", "torch"]
ENGINE_NAMES: tuple[str, ...] = get_args(EngineName)
DEFAULT_ENGINE = "tensorflow"
#: The engines that train several clients in one step.
ENGINES_WITH_LANES = ("jax",)
#: The optimizer and the rate without ``[dp_sgd]``.
USUAL_OPTIMIZER = "adam"
USUAL_RATE = 0.001
_POSITIVE = TypeAdapter[float](Positive)


def _number_or_auto(rate: object) -> object:
    """A union alone would report a wrong value once for each of its types."""
    return rate if rate == "auto" else _POSITIVE.validate_python(rate, strict=True)


class TrainingTable(PlanTable):
    """The local training of a client."""

    newer = ("steps", "save", "micro_batch_size")

    #: The training engine. tensorflow: each thread trains one client at a time. jax: one step
    #: trains several clients together, at most as many as the key ``lanes`` says. auto: fluffle run
    #: selects jax if JAX is installed, supports all settings of the run and is not slower for the
    #: run's model; otherwise tensorflow. torch: trains a TorchTask. Default: torch for a
    #: TorchTask, otherwise tensorflow.
    engine: Literal[EngineName, "auto"] | None = None
    #: jax, auto: the largest number of clients that train together in one step. A CPU trains them
    #: one after the other, with the same result for any number. Default under the virtual clock: on
    #: a GPU as many as fit into its memory, up to 256, and on a CPU up to 8. Otherwise 1.
    lanes: Annotated[
        Annotated[int, Field(ge=1, le=4096)] | None,
        OnlyWith("engine", (*ENGINES_WITH_LANES, "auto")),
    ] = None
    #: How many times a client trains on all its examples in one turn.
    epochs: int = Field(1, ge=1, le=2**31 - 1)
    #: The number of optimizer steps in one turn, instead of epochs. Every client does the same
    #: number of steps, and repeats its examples as often as necessary.
    steps: int | None = Field(None, ge=1, le=2**31 - 1)
    #: The number of examples in an optimizer step. The last batch of an epoch may be smaller.
    batch_size: int = Field(32, ge=1, le=2**31)
    #: Gradient accumulation: at most this many examples go through the model at once. Their
    #: gradients add up to that of the whole batch, so this saves memory, and the steps stay the
    #: same. Batch normalisation sees only these examples. Default: batch_size; 128 with [dp_sgd].
    micro_batch_size: int | None = Field(None, ge=1, le=2**30)
    #: The clients' optimizer: sgd, adam, or the name of any other optimizer of Keras, or of
    #: torch.optim for a TorchTask. With Keras, sgd and adam are compiled into the training loop.
    #: With [dp_sgd], the default is sgd, unless learning_rate is a number.
    optimizer: str = USUAL_OPTIMIZER
    #: The learning rate of the clients' optimizer. fl.run also takes a function of the version.
    #: With [dp_sgd] and sgd, the default is "auto": a rate that suits each client's noise.
    learning_rate: Annotated[Positive | Literal["auto"], BeforeValidator(_number_or_auto)] = (
        USUAL_RATE
    )
    #: sgd: the momentum.
    momentum: Annotated[float, OnlyWith("optimizer", ("sgd",))] = Field(0.0, ge=0, lt=1)
    #: sgd: use Nesterov momentum.
    nesterov: Annotated[bool, OnlyWith("optimizer", ("sgd",))] = False
    #: Other arguments of the Keras optimizer: beta_1, weight_decay, clipnorm, global_clipnorm,
    #: use_ema, gradient_accumulation_steps, …. The additional argument no_decay is a list of texts:
    #: weights whose names contain one of these texts get no weight decay. For a TorchTask: the
    #: arguments of the torch.optim class, and clipnorm, global_clipnorm, clipvalue and no_decay.
    optimizer_parameters: dict[str, Scalar] | None = None
    #: The state of a client's optimizer at the start of a turn. reset: a new state. keep: the state
    #: after the client's last turn. Default: reset.
    optimizer_state: Literal["reset", "keep"] | None = None
    #: How the learning rate changes over the steps of a turn: a table with kind = "cosine",
    #: "linear", "step" or "constant".
    local_schedule: Schedule | None = None
    #: How the learning rate changes over the versions: a table with kind = "cosine", "linear",
    #: "step", "constant" or "listed".
    version_schedule: Annotated[VersionSchedule | None, MayChange(differ_in_length)] = None
    #: The strength of FedProx (arXiv 1812.06127), which adds mu/2 |w - w_base|^2 to the local loss.
    proximal_mu: NonNegative | None = None
    #: The clients' algorithm: fedprox, moon, ditto, fedrep, or FILE.py:Class beside the experiment
    #: file. Default: the algorithm that the strategy needs; otherwise plain training.
    algorithm: str | None = None
    #: Parameters of the algorithm.
    algorithm_parameters: dict[str, Scalar] | None = None
    #: Whether clients keep a state until their next turn. The user's own code returns this state:
    #: an ArrayTask, or an algorithm from a file.
    keep_state: bool | None = None
    #: What the model's files contain, in the run folder and at sites. all: the whole model.
    #: trained: no frozen weights; for a PeftModel, its adapter. Default: all, unless the task
    #: chooses trained, as a language task with LoRA does.
    save: Literal["all", "trained"] | None = None

    @property
    def rate(self) -> float:
        """``learning_rate`` as a number. With "auto", it serves until DP-SGD has chosen one."""
        return USUAL_RATE if self.learning_rate == "auto" else self.learning_rate

    def without_auto_rate(self) -> TrainingTable:
        """Returns the table for a training without DP-SGD."""
        usual = {"optimizer": USUAL_OPTIMIZER, "learning_rate": USUAL_RATE}
        return self.model_copy(update=usual) if self.learning_rate == "auto" else self


#: Patterns for the paths of weights, such as "head/*". ``*`` matches any characters, ``/``
#: included.
_Patterns = Annotated[
    tuple[Annotated[str, Field(min_length=1, max_length=200)], ...],
    Field(strict=False, min_length=1, max_length=60),
]


class WeightsTable(PlanTable):
    """Which weights clients send. Each key is a list of patterns for the paths of weights.
    Without this table, clients send all weights.
    """

    newer = ("receive",)

    #: Weights that are sent with every model and update. Default: all weights that match no pattern
    #: of another key.
    send: _Patterns | None = None
    #: Personal weights: a client keeps them in its state between turns, and does not send them.
    keep: _Patterns | None = None
    #: Weights that are not trained. Every worker builds these weights from the task and the seed,
    #: and only their hash is sent. Default: none. If send is set, the default is all weights that
    #: match no pattern of another key.
    freeze: _Patterns | None = None
    #: Weights that clients receive with every model, but neither train nor send. Only your own
    #: strategy can change them. Default: none.
    receive: _Patterns | None = None
