"""A user's own step for updates: a class in a file or an installed package.

Clients and the server each load the class. An error in the class does not end the process. At a
client, the error ends the training and is reported in one line. At the server, an update that the
class cannot restore is rejected.
"""

from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field

from fluffle.base.errors import UserError, reraise_if_fatal
from fluffle.plugins.registry import UPDATE_STEP, explain_plugin_errors
from fluffle.schemas.table_base import KeywordArguments
from fluffle.schemas.tensors import Spec, Tensors, copy_tensors, spec
from fluffle.schemas.transforms.base import Draws, OwnStep, Transform


class Custom(OwnStep):
    """Your own step, which is in an installed package or in a file beside the experiment."""

    #: FILE.py:Class, or the step's name in its package.
    kind: Annotated[str, Field(max_length=256)]
    #: Keyword arguments of the class.
    parameters: KeywordArguments | None = None

    def load(self, code: Path | None) -> CustomTransform:
        """Returns the transform that this step names."""
        return CustomTransform(self.kind, UPDATE_STEP.make(self.kind, self.parameters, code))


@dataclass(frozen=True)
class CustomTransform:
    """Calls a user's transform, and checks and copies its results."""

    name: str
    inner: Transform

    def spec(self, before: Spec) -> Spec:
        """Returns the spec that these tensors have after ``apply``."""
        with self._users_code("spec"):
            made = self.inner.spec(before)
        return {name: (dtype, tuple(shape)) for name, (dtype, shape) in made.items()}

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Change the tensors at the client. Raises: UserError if the user's code raises an error
        or returns tensors with a wrong spec.
        """
        with self._users_code("apply"):
            made: Tensors = self.inner.apply(tensors, draws)
        if spec(made) != self.spec(spec(tensors)):
            raise UserError(
                f"the step {self.name}: apply() returned tensors that do not match the result of "
                "spec()"
            )
        return copy_tensors(made)

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """The aggregator calls this to reverse the change. Raises: ValueError for every error
        in the user's code, because a harmful update may cause any error.
        """
        try:
            made = self.inner.restore(tensors, before)
        except BaseException as error:
            raise ValueError(
                f"restore() of the step {self.name} failed: {reraise_if_fatal(error)!r}"
            ) from error
        if spec(made) != before:
            raise ValueError(
                f"the step {self.name}: restore() must return tensors with the same names, types "
                "and shapes as before apply()"
            )
        return copy_tensors(made)

    def _users_code(self, verb: str) -> AbstractContextManager[None]:
        return explain_plugin_errors(f"the {verb} of the step {self.name} failed", self.inner)
