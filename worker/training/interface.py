"""The interface of trainers: a client's training, and its result."""

import secrets
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import reraise_if_fatal
from fluffle.schemas import Tensors
from fluffle.schemas.privacy_accounting import DpSgdNoise
from fluffle.schemas.submodel import Submodel
from fluffle.schemas.tensors import Array
from fluffle.worker.training.seeds import RandomStreams

#: A function that returns a client's state after its newest training. Before the client's first
#: training, the state is empty. None: the state is lost.
StateOf = Callable[[str], Tensors | None]
#: What DP-SGD protects as one patient.
PrivacyUnit = Literal["group", "row"]


@dataclass(frozen=True, slots=True)
class Job:
    """One client's training: everything that a trainer needs besides the model."""

    client: str
    #: The number of the client's turn.
    turn: int
    #: The number of epochs, if it differs from the plan. A straggler trains fewer epochs.
    epochs: int | None = None
    #: The state that the client kept after its last turn. Before the first turn, the state is
    #: empty. None: the state was lost.
    state: Tensors | None = None
    #: The version of the model. The version may determine the learning rate.
    version: int = 0
    #: The number of optimizer steps, if the strategy sets it for this turn.
    steps: int | None = None
    #: A secret seed, which replaces the run's seed.
    own_seed: int | None = None
    #: The only weights that the client has received, if not the whole model.
    submodel: Submodel | None = None
    #: DP-SGD: the noise for which a site's account is charged. Default: that of the plan.
    noise: DpSgdNoise | None = None
    #: DP-SGD: the noisy number of patients that the client has already sent in this run.
    noisy_count: int | None = None
    #: If the update will only be measured and added up in this process: what it must contain. The
    #: trainer may then return its trainable tensors as such a row on its GPU (``schemas.rows``).
    row: Literal["delta", "weights"] | None = None

    def with_secret_seed(self) -> Job:
        """Returns the job for DP-SGD under the real clock. Whoever knew the seed could remove the
        noise. Each training needs a new one: with the same noise, and after a change of the data
        or the plan, the difference of two updates would be exact.
        """
        return replace(self, own_seed=secrets.randbits(256))

    def streams(self, seed: int) -> RandomStreams:
        """Returns the training's random numbers in a run with this seed."""
        seed = seed if self.own_seed is None else self.own_seed
        return RandomStreams(seed, self.client, self.turn, self.version)


#: A job with the tensors from which it trains.
Work = tuple[Tensors, Job]
#: Returns whether a training is no longer needed.
Stop = Callable[[], bool]


@dataclass(slots=True)
class TrainingResult:
    """The result of one client's local training."""

    #: The local values, with the names of the base model. A row has what ``Job.row`` says.
    tensors: Tensors
    #: The number of the client's examples. With DP-SGD, the noisy number of its patients.
    examples: int
    #: The loss and the task's metrics over the last epoch, as ``fit`` reports them.
    metrics: dict[str, float]
    seconds: float = 0.0
    #: Other tensors that the strategy needs with the update.
    extra: Tensors = field(default_factory=dict)
    #: The state that the client keeps for its next turn.
    state: Tensors = field(default_factory=dict)
    #: What the algorithm has added up with ``Context.add``.
    sums: Tensors = field(default_factory=dict)
    #: None without DP-SGD.
    privacy_unit: PrivacyUnit | None = None
    #: An attribute of the task that trainings change, as ``Class.attribute``.
    own_state: str | None = None


@dataclass(frozen=True, slots=True)
class Scope:
    """What an evaluation measures, and what the task may know about the model."""

    #: The version of the model, for an ``ArrayTask`` that uses the version.
    version: int = 0
    #: Whether test examples are measured even if there are validation examples.
    test: bool = True
    #: Whether a site measures the model. Sites use neither validation examples nor other clients.
    at_site: bool = False
    #: A client's state. With a state, the client's own model is measured. None: the measured model
    #: has the initial personal weights.
    state: Tensors | None = None
    #: Returns the clients' states, for an ``ArrayTask`` that uses these states.
    state_of: StateOf | None = None
    #: The only examples of ``test()`` to measure. None: all that the plan chooses.
    test_indices: NDArray[np.int32] | None = None


#: The scope of an evaluation on all examples.
ALL = Scope()


class InitialWeights(NamedTuple):
    """The weights of version 0. Some of them come from a user's file."""

    #: The tensors to send, with the names of the task's model.
    tensors: Tensors
    #: A line for each weight of the task or of the file that was not used.
    said: list[str]


class LocalTrainer(Protocol):
    """Trains clients and evaluates the model of one plan. Each thread has its own trainer, unless
    the engine ``trains_together``. A subclass trains one client after the other by default.
    """

    @property
    def lanes(self) -> int:
        """The largest number of clients that train in one step."""
        return 1

    def shape(self, job: Job) -> Hashable:
        """Only jobs with equal shapes can share a step."""
        return None

    def train_many(
        self, work: Sequence[Work], stop: Stop | None = None
    ) -> Sequence[TrainingResult | BaseException]:
        """As ``train``, for jobs with one shape. Returns a result or an error for each."""
        results: list[TrainingResult | BaseException] = []
        for base, job in work:
            try:
                results.append(self.train(base, job, stop))
            except BaseException as error:
                results.append(reraise_if_fatal(error))
        return results

    def initial(self) -> Tensors:
        """Returns the weights of version 0, which depend only on the plan's seed."""
        ...

    def train(self, base: Tensors, job: Job, stop: Stop | None = None) -> TrainingResult:
        """Train on a client's examples, from the tensors in ``base``: the model, and the tensors
        that the strategy sent with the model. The result depends only on ``base``, ``job`` and the
        run's seed.

        stop: a function that is called regularly, from any thread. Raises: TrainingStopped soon
        after ``stop`` has returned True, if the trainer can stop a training.
        """
        ...

    def evaluate(self, weights: Tensors, scope: Scope = ALL) -> tuple[dict[str, float], int]:
        """Returns the loss and metrics on test examples, and the number of these examples. If there
        are validation examples, the result also has the metrics on these examples, as
        ``validation_…``.
        """
        ...


@runtime_checkable
class ScoringTrainer(Protocol):
    """A trainer that also returns the model's outputs for the test examples."""

    def scores(self, weights: Tensors, scope: Scope) -> tuple[Array, Array]:
        """Returns the log-odds of each test example, and whether it is positive. Raises: UserError
        with the reason why the task has none.
        """
        ...
