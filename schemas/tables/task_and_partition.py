"""``[task]`` and ``[partition]``: the task, and how its examples are divided among clients."""

from collections.abc import Iterable
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, ValidationError, model_validator

from fluffle.base.errors import UserError
from fluffle.schemas.metadata.table_encoding import LEARNT_VALUES, LearntValues
from fluffle.schemas.table_base import (
    KeywordArguments,
    MayChange,
    NoEffect,
    NonNegative,
    OnlyWith,
    PlanTable,
    Positive,
)
from fluffle.schemas.tables.columns import MAX_BYTES, Columns, DeclaredColumn

_Number = Annotated[int, Field(ge=1, le=2**31)]
#: The default share of training examples for validation.
VALIDATION = 0.1

#: Marks a key that has an effect only for the task synthetic-lr.
_SYNTHETIC = OnlyWith("name", ("synthetic-lr",))
_HUB_NAME = "[A-Za-z0-9_][A-Za-z0-9_.-]*"
_HubModel = Annotated[str, Field(pattern=f"^({_HUB_NAME}/)?{_HUB_NAME}$", max_length=200)]

#: The name in a run whose centre has no task, because the sites bring their own.
NO_TASK = "none"
FOLD = "task.fold"
#: The fold of the run that trains a final model.
NO_FOLD = "none"
VALIDATORS = "task.validators"
#: Lists in messages must be short.
MAX_VALIDATORS = 64
#: ``task.encoding`` before the sites have been asked.
OF_SITES = "sites"


def _checked_window(window: int | str | None) -> int | str | None:
    from fluffle.base.durations import seconds_of  # commands start sooner with few modules

    try:
        if window is not None:
            seconds_of(window)
    except UserError:
        raise ValueError('must be a number of rows, or a duration such as "12h" or "30d"') from None
    return window


def _checked_encoding(text: str) -> str:
    try:
        if text != OF_SITES:
            LEARNT_VALUES.validate_json(text)
    except ValidationError:
        raise ValueError(f'must be "{OF_SITES}"') from None
    return text


def _as_names(given: object) -> object:
    """One name needs no list, so that a sweep's grid can have it."""
    names = [given] if isinstance(given, str | int) else given
    return tuple(dict.fromkeys(map(str, names))) if isinstance(names, list | tuple) else names


_Validators = Annotated[
    tuple[Annotated[str, Field(min_length=1, max_length=64)], ...],
    Field(strict=False, max_length=MAX_VALIDATORS),
    BeforeValidator(_as_names),
]


class TaskTable(PlanTable):
    """The task, and the number of simulated clients."""

    newer = (
        "parameters",
        "validation",
        "synthetic_sizes",
        "stratify",
        "positive",
        "columns",
        "hub_models",
        "folds",
        "fold",
        "validators",
        "threshold",
        "final_model",
        "window",
        "encoding",
    )

    #: A task that comes with Fluffle, or FILE.py:Class beside the experiment file. "none": the
    #: sites have their own code. This is the default if only participation.residents train.
    name: str = "mnist-mlp"
    #: The number of simulated clients. Any worker can train them. 0: only sites train
    #: (participation.residents).
    clients: int = Field(10, ge=0, le=1_000_000)
    #: For the task synthetic-lr: how much the clients' models differ (alpha; Li et al., 2020, arXiv
    #: 1812.06127, section 5.1). Default: 1.
    synthetic_alpha: Annotated[NonNegative | None, _SYNTHETIC] = None
    #: For the task synthetic-lr: how much the clients' inputs differ (beta). Default: 1.
    synthetic_beta: Annotated[NonNegative | None, _SYNTHETIC] = None
    #: For the task synthetic-lr: give all clients the same distribution (the paper's IID data).
    synthetic_iid: Annotated[bool | None, _SYNTHETIC] = None
    #: The share of the training examples that is held out for validation, so that no client trains
    #: on it. The results on these examples decide when target_accuracy or patience ends the run,
    #: and which version is best.keras. If the share is 0, the results on the test examples decide
    #: instead.
    #: Default: 0.1; but if evaluation.test = "always" and neither target_accuracy nor patience is
    #: set, or if task.columns has files, the default is 0.
    validation: Annotated[
        Annotated[float, Field(ge=0, le=0.5)] | None,
        MayChange(lambda before, now: (before or 0) == (now or 0)),
    ] = None
    #: For the task synthetic-lr: the number of examples of each client, training and test together.
    #: Default: random, 50 + lognormal(4, 2).
    synthetic_sizes: Annotated[
        Annotated[tuple[Annotated[int, Field(ge=10)], ...], Field(strict=False, max_length=10_000)]
        | None,
        _SYNTHETIC,
    ] = None
    #: Whether each class has the same share among the validation examples as in the training data.
    #: By default, this is so only if the task has divided its data with split(stratify=True).
    stratify: bool | None = None
    #: The class whose recall, precision and f1 are reported, by its name or its number. Default:
    #: class 1 of two classes, or the mean over more classes.
    positive: Annotated[str, Field(max_length=200)] | int | bool | None = None
    #: Keyword arguments of your own task.
    parameters: KeywordArguments | None = None
    columns: Columns | None = None
    #: The models of the Hugging Face hub that the task loads, as its code names them. A site with
    #: the sandbox or a launcher fetches them beforehand, because its training has no network.
    hub_models: Annotated[tuple[_HubModel, ...], Field(strict=False, max_length=8)] | None = None
    #: The number of folds of a cross-validation. The task must divide its data with
    #: split(task=self).
    folds: int | None = Field(None, ge=2, le=100)
    #: The fold that this run holds out. Default: 0, which is the first; a sweep runs all folds.
    #: The run of a final model has "none".
    fold: Annotated[Annotated[int, Field(ge=0)] | Literal["none"] | None, OnlyWith("folds")] = None
    #: Whether a sweep ends with a run that trains the best setting on the examples of all folds.
    #: Its number of versions is the median of the folds' best versions. Validators then measure
    #: only this model. Default: false.
    final_model: Annotated[bool | None, OnlyWith("folds")] = None
    #: The names of the sites that only validate the model. In a simulation, use the names that the
    #: clients have in the data. They do not train, even if participation.residents names them.
    #: fluffle study table measures the chosen model on all their examples.
    validators: _Validators | None = None
    #: The predicted risk of class 1 from which an example counts as positive. fluffle study table
    #: gives the sensitivity and the specificity at this risk. The task's metrics do not use it.
    threshold: float | None = Field(None, gt=0, lt=1)
    #: Sites without a policy use only their recent rows: so many, or those of a duration such as
    #: "30d" before their newest row. The task must divide its data with split(). Default: all rows.
    window: Annotated[int | str | None, AfterValidator(_checked_window), MayChange()] = None
    #: "sites": before a run, sites without a policy are asked for the categories, means and
    #: deviations that the task's reader lacks. The run then keeps these values here, as JSON.
    encoding: (
        Annotated[str, Field(max_length=MAX_BYTES), AfterValidator(_checked_encoding)] | None
    ) = None

    @model_validator(mode="after")
    def _has_this_fold(self) -> Self:
        if self.folds and self.fold_number >= self.folds:
            raise ValueError(f"with task.folds = {self.folds}, task.fold is 0 to {self.folds - 1}")
        return self

    @model_validator(mode="after")
    def _clients_have_a_task(self) -> Self:
        if self.is_absent and self.clients:
            raise ValueError("simulated clients need a task: set task.name, or task.clients = 0")
        return self

    @property
    def is_absent(self) -> bool:
        """Whether the centre has no task."""
        return self.name == NO_TASK

    @property
    def holds_nothing_out(self) -> bool:
        """Whether the run trains on all examples, so that only validators can measure it."""
        return self.fold == NO_FOLD

    @property
    def fold_number(self) -> int:
        """The fold that the run holds out; -1 if it trains a final model."""
        return -1 if isinstance(self.fold, str) else self.fold or 0

    @property
    def learnt_values(self) -> LearntValues:
        """The values that the sites have given for ``encoding``."""
        text = self.encoding or OF_SITES
        return {} if text == OF_SITES else LEARNT_VALUES.validate_json(text)

    @property
    def needs_trust(self) -> str:
        """A key by which the centre chooses a site's rows or inputs; "" if none is set."""
        return "task.window" if self.window else "task.encoding" if self.encoding else ""

    def with_columns(self, columns: Iterable[DeclaredColumn]) -> Self:
        """Returns the table with other declared columns."""
        return self.model_copy(update={"columns": tuple(columns)})


_DIRICHLET = ("dirichlet", "dirichlet-by-class", "quantity")

#: Partitions that are drawn again until every client has enough examples.
_DRAWN_AGAIN = ("dirichlet-by-class", "quantity")


class PartitionTable(PlanTable):
    """How the training examples are divided among the clients."""

    newer = ("parameters", "min_examples", "labels_per_client", "noise")

    #: contiguous: in the order of the data. iid: at random. shards: a few shards of the examples
    #: sorted by label. dirichlet-by-class: clients differ in their labels and in their numbers of
    #: examples; most papers call this partition Dirichlet. dirichlet: all clients have the same
    #: number of examples. For equal alpha, their labels differ far more than with
    #: dirichlet-by-class. labels: each client has only a few classes. quantity: clients differ only
    #: in their numbers of examples. power-law: the numbers of examples follow a power law.
    #: similarity: a part of the examples is iid, the rest is sorted by label. natural: each owner
    #: in the data is a client. You can also name FILE.py:Class beside the experiment file, or a
    #: partition of an installed package.
    kind: str = Field("contiguous", max_length=256)
    #: shards: the number of shards of each client (McMahan et al., 2017: 2).
    shards_per_client: Annotated[int, OnlyWith("kind", ("shards",))] = Field(2, ge=1, le=2**31)
    #: How much the clients differ. With a smaller value, clients differ more. dirichlet: the sum of
    #: the concentrations of a client's classes (Hsu et al., 2019, arXiv 1909.06335).
    #: dirichlet-by-class: the concentration of the clients in each class (Li et al., 2022,
    #: NIID-Bench, arXiv 2102.02079, beta). quantity: the concentration of the clients' numbers of
    #: examples.
    alpha: Annotated[Positive, OnlyWith("kind", _DIRICHLET)] = 0.5
    #: dirichlet-by-class, quantity: draw again until every client has at least this many examples.
    #: Default: 10.
    min_examples: Annotated[_Number | None, OnlyWith("kind", _DRAWN_AGAIN)] = None
    #: labels: the number of classes of each client (NIID-Bench's #C). Default: 2.
    labels_per_client: Annotated[_Number | None, OnlyWith("kind", ("labels",))] = None
    #: power-law: client k gets a share proportional to (k + 1)^-exponent. Default: 1.
    exponent: Annotated[NonNegative | None, OnlyWith("kind", ("power-law",))] = None
    #: similarity: the percentage of each client's examples that are chosen at random. The rest is
    #: sorted by label (Karimireddy et al., 2020, arXiv 1910.06378). Default: 10.
    similarity: Annotated[
        Annotated[float, Field(ge=0, le=100)] | None, OnlyWith("kind", ("similarity",))
    ] = None
    #: Add Gaussian noise to the training inputs. The first client gets no noise, and each further
    #: client gets more than the client before it. For the last client, the standard deviation is
    #: this share of the inputs' range (NIID-Bench's feature skew: 0.1).
    noise: Annotated[float, Field(gt=0, le=10)] | None = None
    #: The largest number of examples of a client. Default: no limit.
    examples_per_client: int | None = Field(None, ge=1, le=2**31)
    #: Keyword arguments of your own partition.
    parameters: KeywordArguments | None = None

    @model_validator(mode="after")
    def _parameters_are_for_others(self) -> Self:
        if self.parameters is not None and self.kind in PARTITIONS:
            raise NoEffect("partition.parameters", f"with partition.kind = {self.kind!r}")
        return self


#: Partitions that come with Fluffle. One table has the keys of all of them.
PARTITIONS = dict.fromkeys(
    (
        "contiguous",
        "iid",
        "shards",
        "dirichlet",
        "dirichlet-by-class",
        "labels",
        "quantity",
        "power-law",
        "similarity",
        "natural",
    ),
    PartitionTable,
)
