"""A task whose own code trains NumPy arrays, with any framework.

In this example, each client moves the global mean towards the mean of the client's examples::

    class Means(fluffle.ArrayTask):
        def weights(self):
            return {"mean": np.zeros(3, np.float32)}

        def train(self, weights, client, rng, state):
            mine = rng.normal(int(client), 1, (100, 3))
            return {"mean": mine.mean(axis=0)}, 100, {"loss": float(mine.var())}, {}

        def evaluate(self, weights):
            return {"loss": float(np.square(weights["mean"] - 4.5).mean())}

Processes that run such a task do not import TensorFlow.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Mapping
from inspect import getattr_static
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.data.reading_context import is_at_site
from fluffle.worker.tasks.example_order import InFirstOrder
from fluffle.worker.tasks.internals import TaskInternals
from fluffle.worker.tasks.task import Task
from fluffle.worker.tasks.training_keys import OF_TURN

if TYPE_CHECKING:
    import keras

#: Arrays by name. A task may also return PyTorch's tensors.
Arrays = Mapping[str, NDArray[Any]]


class ArrayTask(Task):
    """The base class for a task with your own training loop, in any framework.

    A subclass defines ``weights``, ``train`` and ``evaluate``, which exchange NumPy arrays with
    Fluffle. The arrays always have the order of ``weights()``. All threads of a process share one
    instance. If the task uses PyTorch, Keras or scikit-learn, only one thread calls it at a time.

    ``dataset()`` is optional. If a task defines it, ``self.client_indices(client)`` returns the
    indices of this client's examples, as the experiment's partition divides them. The virtual clock
    needs the number of each client's examples, so for it, define ``dataset()`` or
    ``client_indices``.

    Attributes:
        running_statistics: The names of floating-point arrays that are measured and not trained.
            Clients send the values of these arrays, because a variance plus several deltas can be
            negative. Fluffle itself recognises the batch normalisation of PyTorch, Keras and Flax.
        seeds_generators: Whether the global random generators of Python, NumPy, PyTorch and Keras
            get a seed for each call of the task. If the task uses them, only one thread calls it at
            a time. Sites never seed them.
        corrects_mode: Whether Fluffle refuses an ``evaluate`` that runs PyTorch's dropout or batch
            normalisation in training mode. Set it to False if you want that mode.
    """

    _fluffle = TaskInternals(opens_files=True)
    holds_out = False  # evaluate() chooses its own examples
    running_statistics: Collection[str] = ()
    seeds_generators: bool = True
    corrects_mode: bool = True

    def __new__(cls, *arguments: Any, **named: Any) -> Self:
        task = super().__new__(cls)
        # An attribute or a property of this name is the user's own.
        if callable(cls.dataset) and hasattr(getattr_static(cls, "dataset"), "__get__"):
            vars(task)["dataset"] = InFirstOrder(task)  # already __init__ may read the examples
        return task

    @property
    def training(self) -> TrainingTable:
        """The experiment's ``[training]`` table: epochs, batch_size, learning_rate and so on. In
        ``train``, the learning rate already follows ``version_schedule``. Fluffle warns about keys
        that the task does not read.
        """
        return OF_TURN.get() or self._training_table

    @training.setter
    def training(self, table: TrainingTable) -> None:
        self._training_table = table

    @abstractmethod
    def weights(self) -> Arrays:
        """Returns version 0. The result may depend only on ``self.seed``.

        If the strategy needs deltas, clients send the deltas of floating-point arrays and the
        values of all other arrays.
        """

    def empty_weights(self) -> Arrays:
        """Returns arrays with the names, types and shapes of ``weights()``; their values do not
        matter.

        Every process calls this method. By default, this method calls ``weights()``. If
        ``weights()`` takes long, override this method.
        """
        return self.weights()

    @abstractmethod
    def train(
        self, weights: dict[str, Any], client: str, rng: np.random.Generator, state: Arrays | None
    ) -> tuple[Arrays, int, Mapping[str, float], Arrays | None]:
        """Train on one client's examples.

        Your method may also have the argument ``version``, the number of the model's version, for
        example to adapt the learning rate. For a strategy of your own, it may have the arguments
        ``extras``, ``steps`` and ``epochs``, and may return the extras that it sends as a fifth
        value (docs/own-method.md).

        Args:
            weights: The weights from which the client trains. The method may change them.
            client: The client's name, such as "0".
            rng: A random generator that is seeded for this turn.
            state: What the client kept after its last turn. It is empty before the first turn, and
                None if it was lost.

        Returns:
            Four values: the trained weights, the number of examples, a dict with the loss and other
            metrics, and the state that the client keeps. A state that is not empty needs
            ``training.keep_state = true``.
        """

    @abstractmethod
    def evaluate(self, weights: dict[str, Any]) -> Mapping[str, float]:
        """Measure a model on the test examples.

        Your method may have three further arguments. ``version`` is the number of the model's
        version. ``state_of(client)`` returns the state that a client kept after its last
        counted update, or under the virtual clock after its newest training. With
        ``test_indices=slice(None)``, the method must measure only these examples of ``test()``.
        Fluffle needs that for the results of each client, and for the interval in a site's
        comparison with training alone.

        Args:
            weights: The model's arrays.

        Returns:
            A dict with the loss and other metrics, such as ``{"loss": 0.3, "accuracy": 0.9}``.
        """

    def dataset(self) -> Examples:
        """Returns the training examples of all clients. Defining this method is optional."""
        if is_at_site():
            raise UserError(f"{type(self).__name__} has no dataset()")
        raise UserError(
            f"{type(self).__name__} has no dataset(), but Fluffle needs the number of examples of "
            "each client, for a partition or for --clock virtual. Add dataset() or "
            "client_indices(client)."
        )

    def test(self) -> Examples:
        """Returns the examples that ``evaluate`` uses. Defining this method is optional."""
        raise UserError(f"{type(self).__name__} has no test()")

    def test_scores(self, weights: dict[str, Any]) -> NDArray[Any]:
        """Score the test examples. Defining this method is optional.

        Fluffle needs it for the AUC over all sites' examples, and for the curves of a study's
        table.

        Args:
            weights: The model's arrays.

        Returns:
            The log-odds of class 1 for each example of ``test()``.
        """
        raise UserError(f"{type(self).__name__} has no test_scores(weights)")

    def model(self) -> keras.Model:
        """Raises: UserError, since an ArrayTask has no Keras model."""
        raise UserError(
            "an ArrayTask has no Keras model. Export the task's arrays with --format npz."
        )
