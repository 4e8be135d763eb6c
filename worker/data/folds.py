"""What an experiment says about a task's split: the fold, and the clients that only validate."""

from dataclasses import dataclass

import numpy as np

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.schemas.tables.task_and_partition import TaskTable
from fluffle.schemas.tensors import Array
from fluffle.worker.data.reading_context import assessed_client
from fluffle.worker.data.splits import Mask


@dataclass
class Fold:
    """Belongs to one task, which follows it with ``split(task=self)``."""

    #: None: no fold is held out.
    number: int | None = None
    count: int | None = None
    validators: tuple[str, ...] = ()
    #: The only client whose examples are tested. None: all that train.
    assessed: str | None = None
    #: The clients of the data that were split; None before the split.
    clients: tuple[str, ...] | None = None

    @classmethod
    def of(cls, table: TaskTable) -> Fold:
        """Returns the fold of a new task. Only a simulation has the validators' examples."""
        number = table.fold_number if table.folds and not table.holds_nothing_out else None
        validators = table.validators if table.clients else None
        return cls(number, table.folds, validators or (), assessed_client())

    @property
    def keys(self) -> list[str]:
        """The keys of the experiment that the task must follow."""
        values = {"task.folds": self.count, "task.validators": self.validators}
        return [key for key, value in values.items() if value]

    @property
    def holds_nothing_out(self) -> bool:
        """Whether the run trains a final model. Its test examples are then the training examples,
        because engines take shapes and classes from them. No result of them is reported.
        """
        return bool(self.count) and self.number is None

    def check_followed(self) -> None:
        """Call this after the task has read its examples."""
        if self.keys and self.clients is None:
            raise UserError(
                f"the experiment has {' and '.join(self.keys)}, but the task's examples do not "
                "depend on it. In a task's class, divide the data with split(task=self)."
            )

    def sides(self, held_out: Mask, owners: Array, clients: tuple[str, ...]) -> tuple[Mask, Mask]:
        """Returns the training examples and the test examples."""
        self.clients = clients
        if unknown := [name for name in self.validators if name not in clients]:
            known = printable(", ".join(clients), 200) or "none"
            raise UserError(f"task.validators names {unknown[0]!r}. The data's clients: {known}")
        validates = np.isin(owners, [*map(clients.index, self.validators)])
        if self.validators and validates.all():
            raise UserError("task.validators names all clients, so nobody would train")
        training = ~held_out & ~validates
        if self.assessed is None:
            return training, training if self.holds_nothing_out else held_out & ~validates
        tested = (held_out | validates) & (owners == clients.index(self.assessed))
        if not tested.any():
            raise UserError("no patient is held out")
        return training, tested

    def check_all_train(self, owners: Array, wanted: int) -> None:
        """Raises: UserError if this fold leaves fewer than the wanted clients any example."""
        present = {*np.unique(owners).tolist()}
        names = (name for number, name in enumerate(self.clients or ()) if number not in present)
        lost = [name for name in names if name not in self.validators]
        if self.count and lost and len(present) < wanted:
            raise UserError(
                f"fold {self.number} has all examples of {printable(', '.join(lost), 200)}. Name "
                "such small clients in task.validators, and count only the others in task.clients."
            )


def fold_of(task: object) -> Fold:
    """Raises: UserError if this is not a task."""
    fold = getattr(getattr(task, "_fluffle", None), "fold", None)
    if isinstance(task, type) or not isinstance(fold, Fold):
        raise UserError("split(): task= takes self, in a method of a task's class")
    return fold
